"""Training on several devices: the first process shares out the samples and adds up gradients.

Each process takes its share of the samples of a step, and the gradients are summed onto the first,
which alone has the optimizer, the data and the store. A step broadcasts the working parameters and
sums gradients, which together is as much traffic as an all-reduce.
"""

from __future__ import annotations

import math
import os
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from typing import Any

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
_LAST_WORDS_S = 10.0


class WorkerLost(LocalError):
    """A worker died; without it the trainer cannot go on."""


def start_workers(
    setup: Setup, stack: ExitStack, emit: Emit, on_loss: Callable[[str], None]
) -> Workers | None:
    """Start the workers of a setup's further devices, if any; they end with the stack.

    Devices that share a model need none.
    `on_loss` is called, from a thread, when one of them dies; the others are gone by then.
    """
    devices = choose_devices(setup.device)
    if len(devices) == 1 or setup.offload == "on":
        return None
    meeting, path = new_meeting_place()
    stack.callback(os.close, meeting)
    group = ProcessGroup(0, len(devices), choose_backend(devices), path, devices[0])
    once = threading.Lock()

    def end_all(reason: str) -> None:
        if once.acquire(blocking=False):
            for worker in workers:
                worker.kill()
            on_loss(reason)

    workers: list[WorkerProcess] = []
    for rank in range(1, len(devices)):
        order = _make_setup(setup, devices, rank, path)
        workers.append(stack.enter_context(WorkerProcess(order, meeting, emit, end_all)))
    return Workers(tuple(workers), group)


@dataclass(frozen=True, slots=True)
class Workers:
    """The processes of a trainer's further devices, while they load."""

    processes: tuple[WorkerProcess, ...]
    group: ProcessGroup

    def join(self, state: TrainingState, emit: Emit, stack: ExitStack) -> DataParallel:
        """Wait until they are there; the group is left with the stack."""
        for worker in self.processes:
            if not isinstance(worker.receive(), WorkerReady):
                raise LocalError(f"the training process for {worker.device} is not ready")
        stack.enter_context(self.group)
        return DataParallel(state, emit, self.processes, self.group)


class DataParallel(GradientAccumulator):
    """A `GradientAccumulator` for all of a trainer's devices, of which this process has the first."""

    def __init__(
        self,
        state: TrainingState,
        emit: Emit,
        workers: Sequence[WorkerProcess],
        group: ProcessGroup,
    ) -> None:
        """The workers are ready, and the group is entered."""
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
        """See `GradientAccumulator`. A failure leaves no answer behind for the next step."""
        if loss is not None:
            loss.see_batch(tokens_bt)
        predicted = predicted or count_predicted(tokens_bt)
        self._answers()  # to a step that failed here
        self._share_out(_make_step(round_index, tokens_bt, loss, predicted), tokens_bt, loss)
        own = share_of(len(tokens_bt), 0, 1 + len(self._workers))
        own_loss = None if loss is None else loss.samples(own)
        value = super().compute(round_index, tokens_bt[own], own_loss, predicted=predicted)
        for answer in self._answers():
            if isinstance(answer, LocalError):
                raise answer
            if loss is not None and answer.distillation is not None:
                loss.note(answer.distillation, answer.samples)
            value += math.nan if answer.loss is None else answer.loss
        self._sum_gradients()
        return value

    def _share_out(self, step: Step, tokens_bt: Tensor, loss: StudentLoss | None) -> None:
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

    def _answers(self) -> list[StepDone | LocalError]:
        busy, self._busy = self._busy, []
        return [_answer_of(worker) for worker in busy]

    @contextmanager
    def _noticing_death(self) -> Iterator[None]:
        """The process group fails in words of its own when one of it has died: say those last."""
        try:
            yield
        except RuntimeError:
            self._workers[0].lost()
            raise


def share_of(samples: int, rank: int, ranks: int) -> slice:
    """Which of the samples a process computes: equal shares, the first ones longer by one."""
    each, rest = divmod(samples, ranks)
    begin = rank * each + min(rank, rest)
    return slice(begin, begin + each + (rank < rest))


def tensors_of(targets: TeacherTargets) -> tuple[Tensor, ...]:
    """What goes through the process group of a teacher's targets."""
    return targets.indices_btk, targets.logits_btk, targets.logsumexp_bt


def _answer_of(worker: WorkerProcess) -> StepDone | LocalError:
    """What a worker made of a step, or why it made nothing of it."""
    try:
        done: StepDone = worker.receive()
        return done
    except LocalError as error:
        return error


def gradients_of(model: Transformer) -> list[Tensor]:
    """Every parameter's gradient; zero where a process had no samples."""
    found = []
    for parameter in model.parameters():
        if parameter.grad is None:
            parameter.grad = torch.zeros_like(parameter)
        found.append(parameter.grad)
    return found


def _make_step(
    round_index: int, tokens_bt: Tensor, loss: StudentLoss | None, predicted: int
) -> Step:
    step = Step(round_index, len(tokens_bt), tokens_bt.shape[1], predicted)
    if loss is None:
        return step
    _, positions, kept = loss.targets.shape
    return replace(step, positions=positions, kept=kept, top_mass=loss.plan.q_topk_mass)


def _make_setup(
    setup: Setup, devices: Sequence[torch.device], rank: int, meeting: str
) -> WorkerSetup:
    return WorkerSetup(
        config=setup.config,
        tier=setup.tier,
        device=str(devices[rank]),
        rank=rank,
        ranks=len(devices),
        backend=choose_backend(devices),
        meeting=meeting,
        threads=setup.threads,
        micro_batch=setup.micro_batch,
        cpu_processes=count_on_cpu(devices),
        sharing=devices.count(devices[rank]),
        compile=setup.compile,
    )


class WorkerProcess:
    """A running worker; a context manager, at whose end it is killed: it holds nothing of its own.

    `on_death` is called, from a thread, when it dies before. `emit` takes its warnings.
    """

    def __init__(
        self,
        setup: WorkerSetup,
        meeting: int,
        emit: Emit,
        on_death: Callable[[str], None],
    ) -> None:
        self.device = setup.device
        self._setup = setup
        self._meeting = meeting
        self._emit = emit
        self._on_death = on_death
        self._is_wanted = True
        self._watcher = threading.Thread(target=self._watch, name="worker-watch", daemon=True)

    def __enter__(self) -> Self:
        self._process, self._events, self._commands = start_child(
            (*WORKER, str(os.getpid())), [self._meeting]
        )
        self._pipe = MessagePipe(self._events, self._commands)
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
        """End it, without `on_death`, and wait until it is gone."""
        self._is_wanted = False
        self._process.kill()
        self._process.wait()

    def send(self, message: object) -> None:
        try:
            self._pipe.send(message)
        except BrokenPipeError as error:
            raise self.lost() from error

    def receive(self) -> Any:
        """Its next answer; the error it had instead, which says where."""
        while isinstance(message := self._pipe.receive(), Warned):
            self._emit(Warned(f"{self.device}: {message.text}"))
        if message is None:
            raise self.lost()
        if isinstance(message, Failed):
            cause = f"{self.device}: {message.cause}"
            raise local_error(ExitCode(message.exit_code), cause, message.cure)
        return message

    def lost(self) -> WorkerLost:
        """The error of whoever finds it dead, once `on_death` was called."""
        self._watcher.join(_LAST_WORDS_S)
        return WorkerLost(f"the training process for {self.device} is gone")

    def _watch(self) -> None:
        code = self._process.wait()
        if self._is_wanted:
            how = f"signal {-code}" if code < 0 else f"exit code {code}"
            self._on_death(f"the training process for {self.device} is gone ({how})")


def choose_backend(devices: Sequence[torch.device]) -> str:
    """NCCL between GPUs of which each has one process, gloo for everything else."""
    is_all_cuda = all(device.type == "cuda" for device in devices)
    return NCCL if is_all_cuda and len(set(devices)) == len(devices) else GLOO


def new_meeting_place() -> tuple[int, str]:
    """A file without a name, which vanishes with its processes: its descriptor, and its path.

    Children that inherit the descriptor find the file under the same path.
    """
    descriptor = os.memfd_create("psyche-trainers")
    return descriptor, f"/proc/self/fd/{descriptor}"


class ProcessGroup:
    """This process's place among the others; a context manager. Only loopback is listened on."""

    def __init__(
        self, rank: int, ranks: int, backend: str, meeting: str, device: torch.device
    ) -> None:
        self._rank = rank
        self._ranks = ranks
        self._backend = backend
        self._meeting = meeting
        self._device = device
        self._is_staged = backend == GLOO and device.type != "cpu"

    def __enter__(self) -> Self:
        """Wait until all are there."""
        os.environ["GLOO_SOCKET_IFNAME"] = os.environ["NCCL_SOCKET_IFNAME"] = _LOOPBACK
        on_gpu = self._backend == NCCL
        if on_gpu:
            torch.cuda.set_device(self._device)
        dist.init_process_group(
            self._backend,
            store=dist.FileStore(self._meeting, self._ranks),  # type: ignore[attr-defined]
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
        """Overwrite these with rank 0's, which has as many of the same shapes."""
        pairs = [(tensor.detach(), self._movable(tensor)) for tensor in tensors]
        works = [dist.broadcast(moved, src=0, async_op=True) for _, moved in pairs]
        _finish(works)
        if self._rank > 0:
            _copy_back(pairs)

    @torch.no_grad()
    def sum_onto_first(self, tensors: Iterable[Tensor]) -> None:
        """Add up all processes' tensors into those of rank 0; the others' mean nothing then."""
        pairs = [(tensor.detach(), self._movable(tensor)) for tensor in tensors]
        works = [dist.reduce(moved, dst=0, async_op=True) for _, moved in pairs]
        _finish(works)
        if self._rank == 0:
            _copy_back(pairs)

    def _movable(self, tensor: Tensor) -> Tensor:
        """The tensor itself, or a copy of it that the backend can move."""
        found = tensor.detach().contiguous()
        return found.cpu() if self._is_staged else found


def _finish(works: Iterable[dist.Work | None]) -> None:
    for work in works:
        if work is not None:
            work.wait()


def _copy_back(pairs: Iterable[tuple[Tensor, Tensor]]) -> None:
    for tensor, moved in pairs:
        if moved.data_ptr() != tensor.data_ptr():
            tensor.copy_(moved)
