"""The trainer process: `python -m psyche_p2p.train IN OUT` with two inherited file descriptors.

It reads commands and writes events until the peer closes its end, and dies with the peer. Ctrl-C is
the peer's to handle: it reaches the whole group of processes, and a round may yet be finished.
"""

from __future__ import annotations

import gc

if __name__ == "__main__":
    gc.disable()  # until all is imported: torch makes 300,000 objects, and hardly any garbage

import logging
import os
import signal
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import NoReturn

from psyche_p2p.errors import PsycheError
from psyche_p2p.log import configure_logging
from psyche_p2p.model.nn.custom import Trainable
from psyche_p2p.train.audit import AuditExecutor
from psyche_p2p.train.data_parallel import start_workers
from psyche_p2p.train.devices.select import find_unused_card
from psyche_p2p.train.dispatcher import CommandDispatcher
from psyche_p2p.train.ipc.messages import Failed, Setup, Warned
from psyche_p2p.train.ipc.pipe import MessagePipe, die_with_parent
from psyche_p2p.train.state import open_training_state, settle_offload
from psyche_p2p.train.trainer import Trainer

_WITHOUT_A_WORKER = 1


def run_trainer(trainable: Trainable | None = None) -> NoReturn:
    """Be a trainer process, of somebody's own model if one is given."""
    exit_code = main(trainable)
    sys.stderr.flush()
    os._exit(exit_code)  # torch takes seconds to take itself apart, and the peer waits for us


def main(trainable: Trainable | None = None) -> int:
    """Serve one peer; 0 when it has closed the pipe, else the exit code of what went wrong."""
    gc.freeze()
    gc.enable()
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    die_with_parent()
    configure_logging(level=logging.WARNING)
    incoming, outgoing = (int(argument) for argument in sys.argv[-2:])
    try:
        with os.fdopen(incoming, "rb") as commands, os.fdopen(outgoing, "wb") as events:
            return _serve(MessagePipe(commands, events), trainable)
    except BrokenPipeError:
        return 0  # it no longer wants what we had to say


def _serve(pipe: MessagePipe, trainable: Trainable | None) -> int:
    setup = pipe.receive()
    if setup is None:
        return 0
    with ExitStack() as stack:
        begun = _begin(pipe, setup, stack, trainable)
        if begun is None:
            return 1
        lanes = CommandDispatcher(*begun, pipe.send)
        while (command := pipe.receive()) is not None:
            lanes.take(command)
    return 0


def _begin(
    pipe: MessagePipe, setup: Setup, stack: ExitStack, trainable: Trainable | None
) -> tuple[Trainer, AuditExecutor] | None:
    began = time.monotonic()
    try:
        setup = settle_offload(setup)
        workers = start_workers(setup, stack, pipe.send, _end_with(pipe))  # they load while we do
        state = open_training_state(setup, trainable)
        gradients = None if workers is None else workers.join(state, pipe.send, stack)
        trainer = Trainer(state, pipe.send, gradients)
    except PsycheError as error:
        pipe.send(Failed.by("Setup", error))
        return None
    pipe.send(trainer.ready(time.monotonic() - began))
    if hint := find_unused_card(setup.device):
        pipe.send(Warned(hint))
    return trainer, AuditExecutor(state)


def _end_with(pipe: MessagePipe) -> Callable[[str], None]:
    """What ends this process when a worker died: the peer starts all of them again."""

    def end(reason: str) -> None:
        pipe.send(Warned(reason))
        os._exit(_WITHOUT_A_WORKER)

    return end


if __name__ == "__main__":
    run_trainer()
