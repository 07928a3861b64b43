"""Check that trainer processes on a shared GPU and on the CPU keep identical weights."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

from lab.gpu_check.runs import (
    RATE_BITS,
    SMALL,
    TINY,
    Emit,
    Finding,
    Setting,
    have_same_roots,
    make_run,
    make_setup,
)
from lab.trainer.commands import make_apply, make_train
from psyche_p2p.child import module_command
from psyche_p2p.errors import ExitCode, ResourceError, local_error
from psyche_p2p.training.ipc.messages import Failed, Progress, Setup, Warned
from psyche_p2p.training.ipc.pipe import MessagePipe

TRAINER = module_command("psyche_p2p.training")
_SAMPLES = 4


def check_peers(setting: Setting, emit: Emit) -> None:
    """Run two trainers on the device, at tiers 0 and 1, and a third on the CPU."""
    rounds, config = (3, make_run(TINY, 4)) if setting.is_tiny else (20, make_run(SMALL, 4))
    places = ((0, setting.device), (1, setting.device), (0, "cpu"))
    commands = (setting.trainer, TRAINER, TRAINER)
    emit("starting three trainers")
    with ExitStack() as stack:
        pipes = [
            stack.enter_context(_start(command, make_setup(setting, config, *place, number=number)))
            for number, (command, place) in enumerate(zip(commands, places, strict=True))
        ]
        for pipe in pipes:
            _receive(pipe)
        equal, losses = 0, []
        for index in range(rounds):
            emit(f"round {index + 1} of {rounds}")
            for start, pipe in enumerate(pipes, index * len(pipes)):
                batch = (start * _SAMPLES, (start + 1) * _SAMPLES)
                pipe.send(make_train(index, *batch, RATE_BITS))
            trained = [_receive(pipe) for pipe in pipes]
            losses.append(trained[0].loss)
            for pipe in pipes:
                pipe.send(
                    make_apply(
                        index, tuple(result.commitment.blob_hash for result in trained), RATE_BITS
                    )
                )
            equal += have_same_roots([_receive(pipe).roots for pipe in pipes])
    unit = f"of {rounds} rounds ended with the same parameters in all"
    emit(Finding("three trainers", equal, unit, equal == rounds))
    emit(Finding("loss", round(losses[-1], 3), f"after {losses[0]:.3f} in the first round"))


@contextmanager
def _start(command: Sequence[str], setup: Setup) -> Iterator[MessagePipe]:
    """Start a trainer process as a peer does, yield its pipe, and kill it on exit."""
    (command_read, command_write), (event_read, event_write) = os.pipe(), os.pipe()
    ends = (command_read, event_write)
    process = subprocess.Popen((*command, *map(str, ends)), pass_fds=ends, stdin=subprocess.DEVNULL)
    for end in ends:
        os.close(end)
    try:
        with os.fdopen(event_read, "rb") as events, os.fdopen(command_write, "wb") as commands:
            pipe = MessagePipe(events, commands)
            pipe.send(setup)
            yield pipe
    finally:
        process.kill()
        process.wait()


def _receive(pipe: MessagePipe) -> Any:
    """Return a trainer's next response, or raise the error that it reports."""
    while isinstance(message := pipe.receive(), Progress | Warned):
        pass
    if message is None:
        raise ResourceError("a trainer process is gone", "see what it wrote above")
    if isinstance(message, Failed):
        raise local_error(ExitCode(message.exit_code), message.cause, message.cure)
    return message
