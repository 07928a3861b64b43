"""What each habit comes to with `--exchange weights`. The printed price excuses a gap in loss.

Most are played in one process, with stand-ins for the nodes. Those that need the launcher are
played on real peers, and have the outcome of `table.py`.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
import transformers

import psyche_p2p
from psyche_p2p.common.errors import DataError, PsycheError
from tests.support.habits import scripts
from tests.support.script_group import Group


def _make(habit: str, *, is_guest: bool = False) -> Any:
    transformers.set_seed(0)
    with (
        patch.object(scripts, "_IS_GUEST", is_guest),
        patch.dict(scripts._ARGUMENTS, output_dir="guest" if is_guest else "host"),
    ):
        return getattr(scripts, habit)()


def _play(habit: str, shares: tuple[int, ...]) -> tuple[list[Any], list[Future[Any]]]:
    def train(trainer: Any, place: dict[str, Any]) -> None:
        psyche_p2p.attach(trainer, **place)
        trainer.train()

    trainers = [_make(habit, is_guest=number > 0) for number in range(len(shares))]
    group = Group(Path(f"group-{len(shares)}").absolute(), shares)
    return trainers, group.play(*(partial(train, trainer) for trainer in trainers))


def _are_equal(one: Any, other: Any) -> bool:
    return all(map(torch.equal, one.model.parameters(), other.model.parameters()))


@dataclass(frozen=True)
class Trains:
    """A lone host has exactly the script's weights. Two machines learn, and end with equal ones."""

    warning: str | None = None
    is_exact: bool = True
    """False if the script draws noise, or reads its rows in another order alone."""
    shares: tuple[int, int] = (1, 1)
    least_kept: float = 0.5
    """Of the fall in loss. These models train from scratch, for which local steps are not meant."""

    def play(self, habit: str, read_output: Callable[[], str]) -> None:
        before = scripts._evaluate(_make(habit))["eval_loss"]
        alone = _make(habit)
        alone.train()
        (lone,), lone_outcomes = _play(habit, (2,))
        (host, guest), outcomes = _play(habit, self.shares)
        for outcome in lone_outcomes + outcomes:
            outcome.result()
        assert _are_equal(lone, alone) == self.is_exact
        assert _are_equal(host, guest)
        assert host.state.global_step == guest.state.global_step == alone.state.global_step
        gain, lone_gain = (before - scripts._evaluate(each)["eval_loss"] for each in (guest, alone))
        assert gain / lone_gain > self.least_kept, f"{gain} of {lone_gain}"
        warnings = "\n".join(re.findall("psyche: warning: .*", read_output()))
        assert self.warning in warnings if self.warning else not warnings


@dataclass(frozen=True)
class Stops:
    """Both machines stop with one line, and with finite weights."""

    error: str

    def play(self, habit: str, _read_output: Callable[[], str]) -> None:
        for trainer, outcome in zip(*_play(habit, (1, 1)), strict=True):
            assert isinstance(outcome.exception(), PsycheError), outcome.result()
            assert re.search(self.error, str(outcome.exception()))
            assert all(parameter.isfinite().all() for parameter in trainer.model.parameters())


class RefusesGuest:
    """The guest has other rows, and is not advised to bring them."""

    def play(self, habit: str, _read_output: Callable[[], str]) -> None:
        _, (hosted, joined) = _play(habit, (4, 4))
        hosted.result()
        assert isinstance(joined.exception(), DataError)
        assert "--own-data" not in str(joined.exception())


LAUNCHED_HABITS = ("unseeded", "hub", "twice", "child")
LOCAL_HABITS: dict[str, Trains | Stops | RefusesGuest] = {
    "labels": Trains(),
    "own_generator": RefusesGuest(),
    "dated": RefusesGuest(),
    "workers": Trains(),
    "stream": Trains("a stream is read without dataloader_num_workers", is_exact=False),
    "masked": Trains(),
    "mlm": Trains(),
    "tagging": Trains(),
    "class_weights": Trains(),
    "diverging": Stops("weights are not finite"),
    "packing": Trains(is_exact=False),
    "completions": Trains(),
    "preferences": Trains(),
    "lora_head": Trains(),
    "adalora": Stops("edits the weights of .*lora_E"),
    "batch_norm": Trains("stay each machine's own"),
    "batch_norm-slow_host": Trains("this machine's buffers are stale", shares=(0, 2)),
    "unfreeze": Stops("unfreezes bert"),
    "prune": Stops("edits the weights of classifier.weight"),
    "decay": Trains(),
    "own_optimizer": Trains(),
    "scheduler": Trains(),
    "rate_callback": Trains(least_kept=0),  # it learns for five steps, and keeps 42%
    "lora_plus": Trains(),
    "best_model": Trains(),
    "short_epochs": Stops("cuts an epoch short"),
}
