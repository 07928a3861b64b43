"""The two threads of a trainer process: one trains, the other looks after the agreed parameters.

A batch reads the agreed parameters once, when it begins. From then on they may be moved by settled
rounds, hashed, stored and saved, all of which takes seconds where a model is large, while the
device computes. Everything else is done in the order in which it was asked for.
"""

from __future__ import annotations

import os
import sys
import traceback
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Any

import torch

from psyche_p2p.errors import LocalError, PsycheError
from psyche_p2p.train.audit import AuditExecutor
from psyche_p2p.train.ipc.messages import (
    Apply,
    Compare,
    Evaluate,
    Failed,
    Load,
    MakeTargets,
    Repeat,
    Save,
    Snapshot,
    Train,
)
from psyche_p2p.train.trainer import Trainer

_OF_AGREED_PARAMETERS = (Apply, Save, Snapshot)


class CommandDispatcher:
    """Carries out a peer's commands, each answered as soon as it is done."""

    def __init__(
        self, trainer: Trainer, audits: AuditExecutor, send: Callable[[object], None]
    ) -> None:
        self._trainer = trainer
        self._audits = audits
        self._send = send
        self._training, self._agreeing = (_open_lane(name) for name in ("training", "agreeing"))
        self._last: dict[ThreadPoolExecutor, Future[None]] = {}

    def take(self, command: object) -> None:
        """Have a command carried out; returns once the next may come."""
        if isinstance(command, _OF_AGREED_PARAMETERS):
            self._trainer.has_begun.wait()
            lane = self._agreeing
        else:
            wait(self._last.values())
            self._trainer.has_begun.clear()
            lane = self._training
        self._last[lane] = lane.submit(self._answer, command)
        self._last[lane].add_done_callback(_end_if_broken)

    def _answer(self, command: object) -> None:
        try:
            answer = self._carry_out(command)
        except PsycheError as error:
            answer = Failed.by(type(command).__name__, error)
        finally:
            self._trainer.has_begun.set()
        self._send(answer)

    def _carry_out(self, command: object) -> object:
        match command:
            case Train():
                return self._trainer.train(command)
            case MakeTargets():
                return self._trainer.make_targets(command)
            case Compare():
                return self._trainer.compare_targets(command)
            case Apply():
                return self._trainer.apply(command)
            case Repeat():
                self._trainer.has_begun.set()  # an auditor has parameters of its own
                return self._audits.repeat(command)
            case Evaluate():
                return self._trainer.evaluate(command)
            case Save():
                return self._trainer.save(command)
            case Snapshot():
                return self._trainer.snapshot(command)
            case Load():
                return self._trainer.load(command)
            case _:
                raise LocalError(f"{type(command).__name__} is not a command here")


def _open_lane(name: str) -> ThreadPoolExecutor:
    threads = torch.get_num_threads()  # which every thread would choose for itself
    return ThreadPoolExecutor(1, name, torch.set_num_threads, (threads,))


def _end_if_broken(future: Future[Any]) -> None:
    """An error that is nobody's answer ends the process, and the peer starts another one."""
    error = future.exception()
    if isinstance(error, BrokenPipeError):
        os._exit(0)  # the peer no longer wants what we had to say
    if error is not None:
        traceback.print_exception(error)
        sys.stderr.flush()
        os._exit(1)
