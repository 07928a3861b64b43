"""Data parallelism across a peer's devices, with one process per device.

Each rank computes the gradient of its shard of a step's samples. The gradients are reduced onto
rank 0, which alone has the optimizer, the data and the blob store. The broadcast of the working
weights and the reduce together cost as much traffic as an all-reduce.
"""

from __future__ import annotations

import math
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from typing import Any, BinaryIO

import torch
import torch.distributed as dist
from torch import Tensor
from typing_extensions import Self

from psyche_p2p.distill.loss import StudentLoss
from psyche_p2p.distill.targets import TeacherTargets
from psyche_p2p.errors import ExitCode, LocalError, local_error
from psyche_p2p.model.nn.loss import count_predicted
from psyche_p2p.model.nn.transformer import Transformer
from psyche_p2p.train.devices.select import choose_devices, count_on_cpu
from psyche_p2p.train.gradients import Emit, GradientAccumulator
from psyche_p2p.train.ipc.messages import (
    Failed,
    Setup,
    Step,
    StepDone,
    SumGradients,
    Warned,
    WorkerReady,
    WorkerSetup,
)
from psyche_p2p.train.ipc.pipe import MessagePipe, start_child
from psyche_p2p.train.state import TrainingState

WORKER = (sys.executable, "-m", "psyche_p2p.train.worker")
GLOO, NCCL = "gloo", "nccl"
_LOOPBACK = "lo"
_DEATH_REPORT_TIMEOUT_S = 10.0


class WorkerLost(LocalError):
    """A worker died; without it the trainer cannot go on."""


def start_workers(
    setup: Setup, stack: ExitStack, emit: Emit, on_loss: Callable[[str], None]
) -> Workers | None:
    """Start a worker for each device after the first; they are killed when `stack` closes.

    Returns None for a single device, and with offload, which splits the layers instead. If a worker
    dies, the others are killed and `on_loss` is called from a thread.
    """
    devices = choose_devices(setup.device)
    if len(devices) == 1 or setup.offload == "on":
        return None
    rendezvous, path = _create_rendezvous_file()
    stack.callback(os.close, rendezvous)
    group = ProcessGroup(0, len(devices), choose_backend(devices), path, devices[0])
    once = threading.Lock()

    def end_all(reason: str) -> None:
        if once.acquire(blocking=False):
            for worker in workers:
                worker.kill()
            on_loss(reason)

    workers: list[WorkerProcess] = []
    for rank in range(1, len(devices)):
        worker_setup = _make_setup(setup, devices, rank, path)
        child = start_child((*WORKER, str(os.getpid())), [rendezvous])
        workers.append(stack.enter_context(WorkerProcess(worker_setup, child, emit, end_all)))
    return Workers(tuple(workers), group)


@dataclass(frozen=True, slots=True)
class Workers:
    """The worker processes of a trainer, before they have joined the process group."""

    processes: tuple[WorkerProcess, ...]
    group: ProcessGroup

    def join(self, state: TrainingState, emit: Emit, stack: ExitStack) -> DataParallel:
        """Wait until all workers are ready, and enter the process group on `stack`."""
        for worker in self.processes:
            if not isinstance(worker.receive(), WorkerReady):
                raise LocalError(f"the training process for {worker.device} is not ready")
        stack.enter_context(self.group)
        return DataParallel(state, emit, self.processes, self.group)


class DataParallel(GradientAccumulator):
    """A `GradientAccumulator` over all of a trainer's devices, run by rank 0."""

    def __init__(
        self,
        state: TrainingState,
        emit: Emit,
        workers: Sequence[WorkerProcess],
        group: ProcessGroup,
    ) -> None:
        """The workers must be ready, and the group entered."""
        super().__init__(state.config, state.model, state.tier, state.micro_batch, emit)
        self._workers = tuple(workers)
        self._group = group
        self._busy: list[WorkerProcess] = []

    def compute(
        self,
        round_index: int,
        tokens_bt: Tensor,
        loss: StudentLoss | None = None,
        *,
        predicted: int | None = None,
    ) -> float:
        """Shard the samples, compute on all ranks, and reduce the gradients onto this one."""
        if loss is not None:
            loss.register_batch(tokens_bt)
        predicted = predicted or count_predicted(tokens_bt)
        self._collect_results()  # drain the results of a step that failed on this rank
        self._broadcast_step(_make_step(round_index, tokens_bt, loss, predicted), tokens_bt, loss)
        own = share_of(len(tokens_bt), 0, 1 + len(self._workers))
        own_loss = None if loss is None else loss.samples(own)
        value = super().compute(round_index, tokens_bt[own], own_loss, predicted=predicted)
        for result in self._collect_results():
            if isinstance(result, LocalError):
                raise result
            if loss is not None and result.distillation is not None:
                loss.record(result.distillation, result.samples)
            value += math.nan if result.loss is None else result.loss
        self._sum_gradients()
        return value

    def _broadcast_step(self, step: Step, tokens_bt: Tensor, loss: StudentLoss | None) -> None:
        for worker in self._workers:
            worker.send(step)
            self._busy.append(worker)
        with self._noticing_death():
            self._group.broadcast(self._model.parameters())
            self._group.broadcast((tokens_bt, *(() if loss is None else tensors_of(loss.targets))))

    def _sum_gradients(self) -> None:
        for worker in self._workers:
            worker.send(SumGradients())
        with self._noticing_death():
            self._group.sum_onto_first(gradients_of(self._model))

    def _collect_results(self) -> list[StepDone | LocalError]:
        busy, self._busy = self._busy, []
        return [_result_of(worker) for worker in busy]

    @contextmanager
    def _noticing_death(self) -> Iterator[None]:
        """Let a worker's death be reported before the collective's own, less helpful error."""
        try:
            yield
        except RuntimeError:
            self._workers[0].lost()
            raise


def share_of(samples: int, rank: int, ranks: int) -> slice:
    """Return a rank's shard of the samples; the first ranks take one extra each."""
    each, rest = divmod(samples, ranks)
    begin = rank * each + min(rank, rest)
    return slice(begin, begin + each + (rank < rest))


def tensors_of(targets: TeacherTargets) -> tuple[Tensor, ...]:
    """Return the tensors of teacher targets, in broadcast order."""
    return targets.indices_btk, targets.logits_btk, targets.logsumexp_bt


def _result_of(worker: WorkerProcess) -> StepDone | LocalError:
    """Return a worker's result of a step, or its error."""
    try:
        done: StepDone = worker.receive()
        return done
    except LocalError as error:
        return error


def gradients_of(model: Transformer) -> list[Tensor]:
    """Return every parameter's gradient, with zeros if this rank had no samples."""
    gradients = []
    for parameter in model.parameters():
        if parameter.grad is None:
            parameter.grad = torch.zeros_like(parameter)
        gradients.append(parameter.grad)
    return gradients


def _make_step(
    round_index: int, tokens_bt: Tensor, loss: StudentLoss | None, predicted: int
) -> Step:
    step = Step(round_index, len(tokens_bt), tokens_bt.shape[1], predicted)
    if loss is None:
        return step
    _, positions, kept = loss.targets.shape
    return replace(step, positions=positions, kept=kept, top_mass=loss.plan.q_topk_mass)


def _make_setup(
    setup: Setup, devices: Sequence[torch.device], rank: int, rendezvous: str
) -> WorkerSetup:
    return WorkerSetup(
        config=setup.config,
        tier=setup.tier,
        device=str(devices[rank]),
        rank=rank,
        ranks=len(devices),
        backend=choose_backend(devices),
        rendezvous=rendezvous,
        threads=setup.threads,
        micro_batch=setup.micro_batch,
        cpu_processes=count_on_cpu(devices),
        sharing=devices.count(devices[rank]),
        compile=setup.compile,
    )


class WorkerProcess:
    """A handle on a worker process; a context manager that kills it, since it holds no state.

    `child` is the result of `start_child`. `on_death` is called from a thread if the worker dies
    unexpectedly. `emit` receives its warnings.
    """

    def __init__(
        self,
        setup: WorkerSetup,
        child: tuple[subprocess.Popen[bytes], BinaryIO, BinaryIO],
        emit: Emit,
        on_death: Callable[[str], None],
    ) -> None:
        self.device = setup.device
        self._setup = setup
        self._process, self._events, self._commands = child
        self._pipe = MessagePipe(self._events, self._commands)
        self._emit = emit
        self._on_death = on_death
        self._is_wanted = True
        self._watcher = threading.Thread(target=self._watch, name="worker-watch", daemon=True)

    def __enter__(self) -> Self:
        self._watcher.start()
        self.send(self._setup)
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
        self._watcher.join()
        with suppress(BrokenPipeError):
            self._commands.close()
        self._events.close()

    @property
    def pid(self) -> int:
        return self._process.pid

    def kill(self) -> None:
        """Kill the worker without calling `on_death`, and wait for it to exit."""
        self._is_wanted = False
        self._process.kill()
        self._process.wait()

    def send(self, message: object) -> None:
        try:
            self._pipe.send(message)
        except BrokenPipeError as error:
            raise self.lost() from error

    def receive(self) -> Any:
        """Return the worker's next response, or raise its error prefixed with its device."""
        while isinstance(message := self._pipe.receive(), Warned):
            self._emit(Warned(f"{self.device}: {message.text}"))
        if message is None:
            raise self.lost()
        if isinstance(message, Failed):
            cause = f"{self.device}: {message.cause}"
            raise local_error(ExitCode(message.exit_code), cause, message.cure)
        return message

    def lost(self) -> WorkerLost:
        """Wait until `on_death` has been called, and return the error for a dead worker."""
        self._watcher.join(_DEATH_REPORT_TIMEOUT_S)
        return WorkerLost(f"the training process for {self.device} is gone")

    def _watch(self) -> None:
        code = self._process.wait()
        if self._is_wanted:
            how = f"signal {-code}" if code < 0 else f"exit code {code}"
            self._on_death(f"the training process for {self.device} is gone ({how})")


def choose_backend(devices: Sequence[torch.device]) -> str:
    """Choose NCCL if every process has its own GPU, and gloo otherwise."""
    is_all_cuda = all(device.type == "cuda" for device in devices)
    return NCCL if is_all_cuda and len(set(devices)) == len(devices) else GLOO


def _create_rendezvous_file() -> tuple[int, str]:
    """Create an anonymous file for the rendezvous; return its descriptor and its path.

    Children that inherit the descriptor see the same path. The file vanishes with the processes.
    """
    descriptor = os.memfd_create("psyche-trainers")
    return descriptor, f"/proc/self/fd/{descriptor}"


class ProcessGroup:
    """This rank's torch.distributed group; a context manager. It listens on loopback only."""

    def __init__(
        self, rank: int, ranks: int, backend: str, rendezvous: str, device: torch.device
    ) -> None:
        self._rank = rank
        self._ranks = ranks
        self._backend = backend
        self._rendezvous = rendezvous
        self._device = device
        self._is_staged = backend == GLOO and device.type != "cpu"

    def __enter__(self) -> Self:
        """Initialize the group, blocking until all ranks have joined."""
        os.environ["GLOO_SOCKET_IFNAME"] = os.environ["NCCL_SOCKET_IFNAME"] = _LOOPBACK
        on_gpu = self._backend == NCCL
        if on_gpu:
            torch.cuda.set_device(self._device)
        dist.init_process_group(
            self._backend,
            store=dist.FileStore(self._rendezvous, self._ranks),  # type: ignore[attr-defined]
            rank=self._rank,
            world_size=self._ranks,
            device_id=self._device if on_gpu else None,
        )
        return self

    def __exit__(self, *_: object) -> None:
        if self._backend == GLOO:  # NCCL would wait for processes that are gone
            dist.destroy_process_group()

    @torch.no_grad()
    def broadcast(self, tensors: Iterable[Tensor]) -> None:
        """Overwrite the tensors with those of rank 0, which must have the same shapes."""
        pairs = [(tensor.detach(), self._movable(tensor)) for tensor in tensors]
        works = [dist.broadcast(moved, src=0, async_op=True) for _, moved in pairs]
        _finish(works)
        if self._rank > 0:
            _copy_back(pairs)

    @torch.no_grad()
    def sum_onto_first(self, tensors: Iterable[Tensor]) -> None:
        """Sum all ranks' tensors onto rank 0; on other ranks they are undefined afterwards."""
        pairs = [(tensor.detach(), self._movable(tensor)) for tensor in tensors]
        works = [dist.reduce(moved, dst=0, async_op=True) for _, moved in pairs]
        _finish(works)
        if self._rank == 0:
            _copy_back(pairs)

    def _movable(self, tensor: Tensor) -> Tensor:
        """Return the tensor, or a contiguous or CPU copy if the backend needs one."""
        contiguous = tensor.detach().contiguous()
        return contiguous.cpu() if self._is_staged else contiguous


def _finish(works: Iterable[dist.Work | None]) -> None:
    for work in works:
        if work is not None:
            work.wait()


def _copy_back(pairs: Iterable[tuple[Tensor, Tensor]]) -> None:
    for tensor, moved in pairs:
        if moved.data_ptr() != tensor.data_ptr():
            tensor.copy_(moved)
