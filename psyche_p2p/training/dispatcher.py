"""Command dispatch on several threads: one trains, and the others do what needs no device.

A batch reads the master weights at its start. After that they can be updated, hashed, stored
and saved while the device computes, each of which takes seconds for a large model. So can the last
update be stored (`pipeline.py`), and an audit's weights be rebuilt. A `Cancel` or a `StopIn` takes
effect at once. All other commands run in the order received.

Local steps read the master weights again at their end. Only the step of their own round can have
changed those by then, and the node commits to no update of a round that is closed.
"""

import os
import sys
import traceback
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from functools import partial
from typing import Any

import torch

from psyche_p2p.common.errors import PsycheError, ResourceError
from psyche_p2p.member.effects import MakeTargets
from psyche_p2p.training.audits.replay import AuditExecutor
from psyche_p2p.training.cancellation import RoundCancelled
from psyche_p2p.training.ipc.messages import (
    Answer,
    Apply,
    Cancel,
    Cancelled,
    ComputeUpdate,
    Evaluate,
    Failed,
    Generate,
    Load,
    Measure,
    Rebuild,
    Reexecute,
    Save,
    Snapshot,
    StopIn,
)
from psyche_p2p.training.pipeline import Unstored
from psyche_p2p.training.trainer import Trainer

MASTER_WEIGHT_COMMANDS = (Apply, Save, Snapshot)


class CommandDispatcher:
    """An executor of a peer's commands, which sends each response as soon as it is ready."""

    def __init__(
        self, trainer: Trainer, audits: AuditExecutor, send: Callable[[object], None]
    ) -> None:
        self._trainer = trainer
        self._audits = audits
        self._send = send
        self._ordering = _open_lane("ordering")
        self._training = _open_lane("training")
        self._masters = _open_lane("masters")
        self._rebuilding = _open_lane("rebuilding")
        self._last: dict[ThreadPoolExecutor, Future[None]] = {}
        """The latest command of each lane. A lane is an executor with one thread, so once this
        command has ended, all earlier commands of the lane have too.
        """

    def submit(self, command: object) -> None:
        """Accept a command without blocking, so that the caller can read a `Cancel` behind it."""
        if isinstance(command, Cancel):
            self._trainer.cancel(command)
        elif isinstance(command, StopIn):
            self._trainer.clock.stop_in(command.round, command.seconds)
        else:
            self._ordering.submit(self._schedule, command).add_done_callback(_end_if_broken)

    def _schedule(self, command: object) -> None:
        """Give a command to its lane, once the commands that it depends on allow that."""
        if isinstance(command, Rebuild):  # it has a replica of its own, so nothing waits for it
            self._rebuilding.submit(self._rebuild, command).add_done_callback(_end_if_broken)
            return
        if isinstance(command, MASTER_WEIGHT_COMMANDS):
            self._trainer.has_begun.wait()  # an earlier command may still be reading the weights
            lane = self._masters
        else:
            wait(self._last.values())  # it must not read weights that a step has half changed
            self._trainer.has_begun.clear()
            lane = self._training
        self._last[lane] = lane.submit(self._respond, command)
        self._last[lane].add_done_callback(_end_if_broken)

    def _rebuild(self, command: Rebuild) -> None:
        self._send(self._audits.rebuild(command))

    def _respond(self, command: object) -> None:
        if isinstance(command, Snapshot) and command.in_background:
            self._trainer.start_snapshot(command, self._send).add_done_callback(_end_if_broken)
            return
        try:
            response = respond(partial(_start_command, self._trainer, self._audits), command)
        finally:
            self._trainer.has_begun.set()  # the command may have failed before it did so
        if isinstance(response, Unstored):
            self._trainer.pipeline.publish(response, self._send).add_done_callback(_end_if_broken)
            return
        if isinstance(command, ComputeUpdate):  # this must not pass for the previous round's
            self._trainer.pipeline.drain()
        self._send(response)


def respond(execute: Callable[[Any], object], command: object) -> object:
    """Return a command's response, which is `Failed` for an expected error."""
    try:
        return execute(command)
    except RoundCancelled:
        return Cancelled(type(command).__name__)
    except PsycheError as error:
        return Failed.by(type(command).__name__, error)


def execute_command(trainer: Trainer, audits: AuditExecutor, command: object) -> object:
    """Run one command on the caller's thread, and return its response."""
    response = _start_command(trainer, audits, command)
    return response.store() if isinstance(response, Unstored) else response


def _start_command(trainer: Trainer, audits: AuditExecutor, command: object) -> object:
    """Do as `execute_command`, but leave an update `Unstored`."""
    if isinstance(command, (*MASTER_WEIGHT_COMMANDS, Load)):
        # These run on the host, outside `use_device`. Running out of memory here must end the
        # process, because it may leave the master weights half changed.
        return trainer.execute(command)
    try:
        with trainer.use_device():
            return _compute(trainer, audits, command)
    except ResourceError:
        if isinstance(command, ComputeUpdate | MakeTargets):
            audits.abandon()  # its second model may hold the memory
        raise


def _compute(trainer: Trainer, audits: AuditExecutor, command: object) -> object:
    match command:
        case ComputeUpdate():
            return trainer.compute(command)
        case MakeTargets():
            return trainer.make_targets(command)
        case Reexecute():
            trainer.has_begun.set()  # a replay does not read the master weights
            return audits.run(command, trainer.gradients.describe())
        case Measure():
            return trainer.measure()
        case Evaluate():
            return trainer.evaluate(command)
        case Generate():
            return trainer.generate(command)
        case Answer():
            return trainer.answer(command)
        case _:
            return trainer.execute(command)


def _open_lane(name: str) -> ThreadPoolExecutor:
    threads = torch.get_num_threads()  # a new thread would use torch's default
    return ThreadPoolExecutor(1, name, torch.set_num_threads, (threads,))


def _end_if_broken(future: Future[Any]) -> None:
    """Exit on an unexpected exception; the peer then starts a new trainer process."""
    error = future.exception()
    if isinstance(error, BrokenPipeError):
        os._exit(0)  # the peer has closed the pipe
    if error is not None and not isinstance(error, PsycheError):  # which the peer has been sent
        traceback.print_exception(error)
        sys.stderr.flush()
        os._exit(1)
