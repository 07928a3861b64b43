"""Rank 0: the trainer process, which starts the other ranks and calls on them.

It alone has the data, the blob store and the master weights, and it applies rounds and runs audits
as a single process does. If any rank fails, all exit, and the peer starts a new trainer.

The ranks meet at the rendezvous: a `torch.distributed.TCPStore` that rank 0 serves, and that is
called `store` here. It is not the blob store.
"""

import os
import socket
import subprocess
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from ipaddress import IPv4Address
from typing import Any, Concatenate

import torch
import torch.distributed as dist

from psyche_p2p.common.child import module_command
from psyche_p2p.common.errors import ExitCode, ModelError, PsycheError, ResourceError, local_error
from psyche_p2p.common.log import get_logger
from psyche_p2p.model.nn.precision import Precision
from psyche_p2p.training.devices.memory import is_out_of_memory
from psyche_p2p.training.devices.select import choose_devices, count_on_cpu
from psyche_p2p.training.ipc.messages import Failed, RankReady, RankSetup, Setup
from psyche_p2p.training.ipc.pipe import decode_message, encode_message
from psyche_p2p.training.options import get_training_options
from psyche_p2p.training.ranks.group import HEARTBEAT_S, LOOPBACK, SILENCE, init_group
from psyche_p2p.training.ranks.rank import Rank, prepare_rank

RANK_COMMAND = module_command("psyche_p2p.training.ranks")
_JOIN_S = 900.0
"""The seconds that rank 0 waits for all other ranks to report that they are ready."""
_POLL_S = 0.05
_MAX_PORT = 65_535
_log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class Team:
    """All ranks of a trainer, as rank 0 sees them."""

    rank: Rank
    members: tuple[RankReady, ...]
    on_loss: Callable[[str], None]

    def call[**P, ResultT](
        self, method: Callable[Concatenate[Rank, P], ResultT], *args: P.args, **_: P.kwargs
    ) -> list[ResultT]:
        """Run a method on every rank, with positional arguments, and return their results."""
        group = self.rank.group
        if group.device.type == "cuda":
            torch.cuda.set_device(group.device)  # each thread has its own
        try:
            group.broadcast((method.__name__, args))
            return group.gather(getattr(self.rank, method.__name__)(*args))
        except (RuntimeError, PsycheError) as error:
            self.on_loss(f"the trainer's ranks have stopped: {describe_failure(error)}")
            raise


def describe_failure(error: Exception) -> str:
    """Describe in one line what interrupted a rank; the others cannot go on without it."""
    if is_out_of_memory(error):
        return "out of memory; lower --micro-batch"
    return str(error).partition("\n")[0]


@dataclass(frozen=True, slots=True)
class Launch:
    """A rendezvous whose ranks are starting. They end when `stack` closes."""

    setup: Setup
    host: str
    store: Any
    children: tuple[subprocess.Popen[bytes], ...]
    stack: ExitStack
    on_loss: Callable[[str], None]

    def join(self, precision: Precision) -> Team:
        """Send the ranks their setup, wait for them, and shard the model."""
        setup = self.setup
        devices = choose_devices(setup.device)
        device = devices[0]
        ranks = len(devices) + setup.remote_ranks
        # Security: the store has no authentication, so anyone who reaches it can read the setup.
        # The `isinstance` filter lets only numbers and booleans through, never a path, a host or a
        # URL.
        given = get_training_options(setup).items()
        options: dict[str, Any] = {k: v for k, v in given if isinstance(v, int | float)}
        shared = RankSetup(setup.config, setup.tier, ranks, device.type, precision.value, **options)
        config, model, own = prepare_rank(shared, device, count_on_cpu(devices))
        tensors = len(model.state_dict())
        if ranks > tensors:  # every rank must own one
            raise ModelError(f"this model has only {tensors} tensors", "use fewer ranks")
        self.store.set("setup", encode_message(shared))
        deadline_s = time.monotonic() + _JOIN_S
        members = (own, *(self._await(rank, own, deadline_s) for rank in range(1, ranks)))
        self.store.set("go", b"")
        is_stopping = threading.Event()
        watcher = threading.Thread(target=self._watch, args=(ranks, is_stopping), daemon=True)
        watcher.start()
        self.stack.callback(watcher.join)
        self.stack.callback(is_stopping.set)
        group = init_group(self.store, self.host, 0, ranks, device)
        if device.type == "cpu":  # NCCL would wait for ranks that are gone
            self.stack.callback(dist.destroy_process_group)
        return Team(Rank(config, model, shared, group), members, self.on_loss)

    def _watch(self, ranks: int, is_stopping: threading.Event) -> None:
        """Call `on_loss` if a rank is lost, since collectives would wait for it indefinitely.

        Once `is_stopping` is set, tell all ranks to exit.
        """
        store = self.store.clone()
        max_missed_heartbeats = SILENCE.total_seconds() / HEARTBEAT_S
        while not is_stopping.wait(HEARTBEAT_S):
            # We count each rank's silence up, and its heartbeat resets it: no clocks are compared.
            is_silent = any(
                store.add(f"silence {rank}", 1) > max_missed_heartbeats for rank in range(1, ranks)
            )
            if is_silent or any(child.poll() is not None for child in self.children):
                self.on_loss("one of the trainer's ranks has exited")
            # Adding 0 reads the counter, which each rank other than rank 0 increments as it joins.
            elif store.add("joined", 0) >= ranks:
                self.on_loss(
                    "one of the trainer's ranks has restarted, or --remote-ranks is too low"
                )
        store.set("stop", b"")
        if self.setup.remote_ranks:  # the store ends with us, so let them read this first
            time.sleep(3 * HEARTBEAT_S)

    def _await(self, rank: int, own: RankReady, deadline_s: float) -> RankReady:
        """Wait for a rank's report, and return it.

        Raises the rank's own error if it failed, and ModelError if its build differs from rank 0's.
        """
        while not self.store.check([f"rank {rank}"]):
            if any(child.poll() is not None for child in self.children):
                raise ResourceError("a rank died while it started", "see the log above")
            if time.monotonic() > deadline_s:
                raise ResourceError(
                    f"rank {rank} has not joined within {_JOIN_S:.0f} s",
                    f"run torchrun -m psyche_p2p.training.ranks {self.setup.rendezvous} on the "
                    "other machines, or lower --remote-ranks",
                )
            time.sleep(_POLL_S)
        report: RankReady | Failed = decode_message(self.store.get(f"rank {rank}"))
        where = f"rank {rank} on {self.store.get(f'host {rank}').decode()}"
        if isinstance(report, Failed):
            raise local_error(ExitCode(report.exit_code), f"{where}: {report.cause}", report.remedy)
        if report.build != own.build:
            raise ModelError(
                f"{where} builds a different model ({report.build}) than rank 0 ({own.build})",
                "install the same psyche-p2p, torch and transformers on every machine",
            )
        return report


def _parse_place(place: str) -> tuple[str, int]:
    host, _, port = place.rpartition(":")
    if IPv4Address(socket.gethostbyname(host)).is_unspecified or not 0 <= int(port) <= _MAX_PORT:
        raise ValueError("not a single interface and port")
    return host, int(port)


def launch_ranks(setup: Setup, stack: ExitStack, on_loss: Callable[[str], None]) -> Launch | None:
    """Open the rendezvous and start this machine's other ranks; None for a single process.

    `on_loss` is called from any thread if a rank fails, and should end this process. Local ranks
    get torchrun's variables but not its agent, whose own store listens on every interface.
    """
    devices = choose_devices(setup.device)
    if len(devices) + setup.remote_ranks == 1:
        return None
    place = setup.rendezvous if setup.remote_ranks else f"{LOOPBACK}:0"
    try:
        listener = socket.create_server(_parse_place(place))
    except (OSError, ValueError) as error:
        remedy = "give --rendezvous an IPv4 address of this machine and a free port"
        raise ResourceError(f"cannot listen for ranks on {place!r}: {error}", remedy) from error
    host, port = listener.getsockname()
    store = dist.TCPStore(
        host, port, is_master=True, wait_for_workers=False, master_listen_fd=listener.detach()
    )
    if setup.remote_ranks:
        _log.warning("waiting for the other machines", ranks=setup.remote_ranks, rendezvous=place)
    children = []
    for device in devices[1:]:
        variables = {"LOCAL_RANK": str(device.index or 0), "LOCAL_WORLD_SIZE": str(len(devices))}
        child = subprocess.Popen(
            (*RANK_COMMAND, f"{host}:{port}", str(os.getpid())),
            env=os.environ | variables,
            stdin=subprocess.DEVNULL,
            start_new_session=True,
        )
        children.append(stack.enter_context(child))
        stack.callback(child.kill)
    return Launch(setup, host, store, tuple(children), stack, on_loss)
