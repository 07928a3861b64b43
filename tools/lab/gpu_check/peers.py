"""Do trainer processes on one card and on a processor stay one model?"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

from lab.gpu_check.runs import (
    RATE_BITS,
    SMALL,
    TINY,
    Finding,
    Say,
    Setting,
    have_same_roots,
    make_run,
    make_setup,
)
from psyche_p2p.errors import ExitCode, ResourceError, local_error
from psyche_p2p.train.ipc.messages import Apply, Failed, Progress, Setup, Train, Warned
from psyche_p2p.train.ipc.pipe import MessagePipe, start_child

TRAINER = (sys.executable, "-m", "psyche_p2p.train")
_SAMPLES = 4


def check_peers(setting: Setting, say: Say) -> None:
    """Two trainers share the device, at tiers 0 and 1; a third is on the processor."""
    rounds, config = (3, make_run(TINY, 4)) if setting.is_tiny else (20, make_run(SMALL, 4))
    places = ((0, setting.device), (1, setting.device), (0, "cpu"))
    commands = (setting.trainer, TRAINER, TRAINER)
    say("starting three trainers")
    with ExitStack() as stack:
        pipes = [
            stack.enter_context(_start(command, make_setup(setting, config, *place, number=number)))
            for number, (command, place) in enumerate(zip(commands, places, strict=True))
        ]
        for pipe in pipes:
            _receive(pipe)
        equal, losses = 0, []
        for index in range(rounds):
            say(f"round {index + 1} of {rounds}")
            for start, pipe in enumerate(pipes, index * len(pipes)):
                batch = (start * _SAMPLES, (start + 1) * _SAMPLES)
                pipe.send(Train(0, index, *batch, RATE_BITS))
            trained = [_receive(pipe) for pipe in pipes]
            losses.append(trained[0].loss)
            for pipe in pipes:
                pipe.send(Apply(index, tuple(one.blob for one in trained), RATE_BITS))
            equal += have_same_roots([_receive(pipe).roots for pipe in pipes])
    unit = f"of {rounds} rounds ended with the same parameters in all"
    say(Finding("three trainers", equal, unit, equal == rounds))
    say(Finding("loss", round(losses[-1], 3), f"after {losses[0]:.3f} in the first round"))


@contextmanager
def _start(command: Sequence[str], setup: Setup) -> Iterator[MessagePipe]:
    """A trainer as a peer starts it, and the pipe to it; killed at the end."""
    process, events, commands = start_child(command)
    try:
        with events, commands:
            pipe = MessagePipe(events, commands)
            pipe.send(setup)
            yield pipe
    finally:
        process.kill()
        process.wait()


def _receive(pipe: MessagePipe) -> Any:
    """A trainer's next answer; the error that it had instead."""
    while isinstance(message := pipe.receive(), Progress | Warned):
        pass
    if message is None:
        raise ResourceError("a trainer process is gone", "see what it wrote above")
    if isinstance(message, Failed):
        raise local_error(ExitCode(message.exit_code), message.cause, message.cure)
    return message
