"""The trainer process: `python -m psyche_p2p.training IN OUT` with two inherited file descriptors.

It reads commands and writes events until the node, which is the peer's protocol process, closes the
pipe, and it dies with the node. SIGINT is ignored: Ctrl-C reaches the whole process group, and the
peer may still want to finish a round.
"""

import gc

if __name__ == "__main__":
    gc.disable()  # until all is imported: torch makes 300,000 objects, and hardly any garbage

import logging
import os
import signal
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import NoReturn

from psyche_p2p.common.awake import keep_awake
from psyche_p2p.common.errors import PsycheError
from psyche_p2p.common.log import ROOT_LOGGER, configure_logging, format_event
from psyche_p2p.data.outages import OutageWaiter
from psyche_p2p.training.audits.replay import AuditExecutor
from psyche_p2p.training.devices.memory import share_one_heap, unmap_freed_tensors
from psyche_p2p.training.devices.select import choose_devices, find_device_problem
from psyche_p2p.training.dispatcher import CommandDispatcher, respond
from psyche_p2p.training.ipc.messages import Failed, Setup, Starved, Warned
from psyche_p2p.training.ipc.pipe import MessagePipe, die_with_parent
from psyche_p2p.training.ranks.leader import launch_ranks
from psyche_p2p.training.replicator import Replicator
from psyche_p2p.training.state import open_replica_state, open_training_state, settle_setup
from psyche_p2p.training.trainer import Trainer


def run_trainer() -> NoReturn:
    """Run this process as a trainer."""
    exit_code = main()
    sys.stderr.flush()
    os._exit(exit_code)  # torch's teardown takes seconds, and the peer is waiting


def main() -> int:
    """Serve one peer's commands; return 0 once it closes the pipe, or an error's exit code."""
    gc.freeze()  # later collections skip the objects that the imports have made
    gc.enable()
    share_one_heap()
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    die_with_parent()
    configure_logging(level=logging.WARNING)
    incoming, outgoing = (int(argument) for argument in sys.argv[-2:])
    try:
        with os.fdopen(incoming, "rb") as commands, os.fdopen(outgoing, "wb") as events:
            return _serve(MessagePipe(commands, events))
    except BrokenPipeError:
        return 0  # the peer has closed the pipe


class _WarningForwarder(logging.Handler):
    """Has the node log this process's warnings: a line of our own would tear its live panel."""

    def __init__(self, pipe: MessagePipe) -> None:
        super().__init__()
        self._pipe = pipe

    def emit(self, record: logging.LogRecord) -> None:
        with suppress(BrokenPipeError):  # the peer has closed the pipe
            self._pipe.send(Warned(format_event(record)))


def _serve(pipe: MessagePipe) -> int:
    logging.getLogger(ROOT_LOGGER).handlers = [_WarningForwarder(pipe)]
    setup = pipe.receive()
    if setup is None:
        return 0
    with ExitStack() as stack:
        try:
            if setup.only_applies:
                submit = _begin_applying(pipe, setup)
            else:
                submit = _begin(pipe, setup, stack)
        except PsycheError as error:
            pipe.send(Failed.by("Setup", error))
            return 1
        while (command := pipe.receive()) is not None:
            submit(command)
    return 0


def _begin(pipe: MessagePipe, setup: Setup, stack: ExitStack) -> Callable[[object], None]:
    """Open the trainer, report that it is ready, and return the function that takes commands."""
    began = time.monotonic()
    setup = settle_setup(setup)
    # Before loading, which may fail for this very reason.
    if hint := find_device_problem(setup.device, choose_devices(setup.device)[0]):
        pipe.send(Warned(hint))
    launch = launch_ranks(setup, stack, _exit_on_rank_loss(pipe))  # they start while we load
    waiter = OutageWaiter(lambda cause: pipe.send(Starved(cause)))
    state = open_training_state(setup, launch, waiter=waiter)
    if state.recomputes and state.device.type == "cpu":
        unmap_freed_tensors()
    trainer = Trainer(state, pipe.send)
    with trainer.use_device():
        trainer.warm_up()
    stack.enter_context(keep_awake())
    pipe.send(trainer.ready(time.monotonic() - began))
    return CommandDispatcher(trainer, AuditExecutor(state), pipe.send).submit


def _begin_applying(pipe: MessagePipe, setup: Setup) -> Callable[[object], None]:
    """Open only the replicated state, report readiness, and return the command handler.

    This is `_begin` for a peer that applies rounds but never trains.
    """
    replicator = Replicator(open_replica_state(setup))
    pipe.send(replicator.ready(0.0))
    return lambda command: pipe.send(respond(replicator.execute, command))


def _exit_on_rank_loss(pipe: MessagePipe) -> Callable[[str], None]:
    """Return the callback that exits when a rank fails; the peer then restarts all of them."""

    def end(reason: str) -> None:
        pipe.send(Warned(reason))
        os._exit(1)

    return end


if __name__ == "__main__":
    run_trainer()
