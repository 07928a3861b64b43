"""A plain loop's steps against those of the loop alone, with a stand-in for the node."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn

import psyche_p2p
from psyche_p2p.common.errors import ConfigError, LossDiverged
from psyche_p2p.config.load import with_changes
from psyche_p2p.script.child_node import Connected, Exited, SharedReplica
from tests.support.script_node import Dealer, deal

INPUTS = torch.linspace(-9, 9, 32).view(8, 4).sin()
LABELS = torch.tensor([0, 1, 2, 1, 0, 2, -100, -100])
THREE_STEPS = (range(8), range(8, 16), range(16, 24))


class Loop:
    """A small model whose first layer is frozen, and each of whose steps has all rows."""

    def __init__(self, folder: Path, *more: nn.Module) -> None:
        torch.manual_seed(0)
        self.folder = folder
        self.base = nn.Linear(4, 4).requires_grad_(False)
        self.head = nn.Linear(4, 3)
        self.model = nn.Sequential(self.base, self.head, *more)
        self.adamw = torch.optim.AdamW(self.model.parameters(), 0.1)
        self.sampler = psyche_p2p.Sampler(range(800), 8, shuffle=False)
        self.optimizer: Any = None

    @contextmanager
    def host(self, *shares: range, rate: float = 0.0, **more: Any) -> Iterator[Dealer]:
        with deal(self.folder, *shares, rate=rate) as dealer:
            self.optimizer = psyche_p2p.Optimizer(
                self.model, self.adamw, self.sampler, steps=len(shares), folder=self.folder, **more
            )
            with closing(self.optimizer):
                yield dealer

    def compute_loss(self, rows: Any) -> Any:
        self.model.zero_grad()
        indices = torch.tensor(rows) % 8
        return nn.functional.cross_entropy(self.model(INPUTS[indices]), LABELS[indices])

    def train(self, after_step: Callable[[], object] = lambda: None, factor: float = 1.0) -> None:
        for rows in self.sampler:
            self.optimizer.loss = factor * self.compute_loss(rows)
            self.optimizer.loss.backward()
            self.optimizer.step()
            after_step()


@pytest.fixture
def loop(tmp_path: Path) -> Loop:
    return Loop(tmp_path)


def test_shares_weigh_by_their_rows_and_one_without_labels_not_at_all(loop: Loop) -> None:
    with loop.host(range(1), range(1, 6), range(6, 8)) as dealer:
        loop.train()
    loop.compute_loss(range(8)).backward()
    dealer.expect_gradient_of(loop.model)


@pytest.mark.slow
def test_loss_scale_is_taken_out_and_an_overflow_is_skipped(loop: Loop) -> None:
    scaler = torch.amp.GradScaler("cpu", init_scale=8.0)
    with loop.host(range(2), range(2, 6)) as dealer:
        for rows in loop.sampler:
            loop.optimizer.loss = loop.compute_loss(rows) * (torch.inf if 0 in rows else 1)
            scaler.scale(loop.optimizer.loss).backward()
            scaler.step(loop.optimizer)
            scaler.update()
    loop.compute_loss(range(2, 6)).backward()
    dealer.expect_gradient_of(loop.model)


@pytest.mark.slow
def test_loop_is_told_if_a_successor_takes_its_steps_back(
    loop: Loop, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    with loop.host(*THREE_STEPS) as dealer:
        state = dealer.replica.state
        start = {"resume.round": 1, "resume.tokens": state.config.round_tokens}
        moved = SharedReplica(replace(state, config=with_changes(state.config, start)))
        ends = iter((Connected(moved), Exited()))
        receive = dealer.receive

        def move_at_the_end(timeout_s: float) -> object:
            message = receive(timeout_s)
            return next(ends) if isinstance(message, Exited) else message

        monkeypatch.setattr(dealer, "receive", move_at_the_end)
        loop.train()
    assert "the run goes back to step 1" in capsys.readouterr().err


@pytest.mark.slow
def test_other_nan_is_not_published(loop: Loop) -> None:
    with loop.host(range(8)) as dealer, pytest.raises(LossDiverged, match="loss of step 1 is nan"):
        loop.train(factor=torch.nan)
    assert dealer.blobs == []


@pytest.mark.slow
def test_clipping_and_each_groups_weight_decay_are_as_alone(tmp_path: Path) -> None:
    """The run's own rule would decay the matrix, and not the bias."""
    peer, alone = Loop(tmp_path), Loop(tmp_path)
    for loop in (peer, alone):
        groups = [{"params": loop.head.weight}, {"params": loop.head.bias, "weight_decay": 2.0}]
        loop.adamw = torch.optim.AdamW(groups, 0.1, eps=0.1, weight_decay=0.0)
    with peer.host(*THREE_STEPS, rate=0.1, max_grad_norm=0.1):
        peer.train()
    for rows in THREE_STEPS:
        alone.compute_loss(rows).backward()
        nn.utils.clip_grad_norm_(alone.model.parameters(), 0.1)
        alone.adamw.step()
    torch.testing.assert_close(peer.head.state_dict(), alone.head.state_dict(), atol=0.003, rtol=0)


@pytest.mark.slow
@pytest.mark.parametrize("max_norm", [0.01, 100.0])
def test_loop_whose_own_clipping_acts_is_warned(
    loop: Loop, max_norm: float, capsys: pytest.CaptureFixture[str]
) -> None:
    with loop.host(*THREE_STEPS, rate=0.1):
        for rows in loop.sampler:
            loop.compute_loss(rows).backward()
            nn.utils.clip_grad_norm_(loop.model.parameters(), max_norm)
            loop.optimizer.step()
    assert ("max_grad_norm=" in capsys.readouterr().err) == (max_norm == 0.01)


@pytest.mark.slow
def test_each_share_has_its_own_noise_and_the_script_keeps_its_own(tmp_path: Path) -> None:
    def draw() -> set[float]:
        return {random.random(), np.random.rand(), float(torch.rand(1))}

    during = []
    after = []
    for share in (range(4), range(4, 8)):
        random.seed(0)
        np.random.seed(0)
        loop = Loop(tmp_path / str(share.start))
        with loop.host(share):
            for _ in loop.sampler:
                during.append(draw())
                loop.optimizer.step()
        after.append(draw())
    assert not during[0] & during[1]
    assert after[0] == after[1]


_EDITS: dict[str, Callable[[Loop], object]] = {
    "edits the weights of 1.weight": lambda loop: loop.head.weight.data[0, 0].add_(1e-6),
    "edits the frozen weights of 0.weight": lambda loop: loop.base.weight.data[0].zero_(),
    "unfreezes 0.weight": lambda loop: loop.model.requires_grad_(),
    "freezes 1.bias": lambda loop: loop.head.bias.requires_grad_(False),
    "changes its optimizer's": lambda loop: loop.adamw.param_groups[0].update(lr=0.5),
    "learning rate or groups": lambda loop: loop.optimizer.param_groups[0].update(lr=0.5),
}


@pytest.mark.slow
@pytest.mark.parametrize("line", _EDITS)
def test_edit_stops_the_loop_with_the_agreed_weights(loop: Loop, line: str) -> None:
    with loop.host(*THREE_STEPS, rate=0.1) as dealer, pytest.raises(ConfigError, match=line):
        loop.train(lambda: _EDITS[line](loop))
    assert len(dealer.blobs) == 1
    assert torch.equal(loop.head.weight, dealer.replica.state.masters["custom.layers.1.weight"])


@pytest.mark.slow
def test_edit_that_is_taken_back_is_none(loop: Loop) -> None:
    with loop.host(*THREE_STEPS, rate=0.1) as dealer:
        loop.train(lambda: loop.head.weight.detach().neg_().neg_())
    assert len(dealer.blobs) == 3


def test_edit_after_the_last_step_keeps_the_result(
    loop: Loop, capsys: pytest.CaptureFixture[str]
) -> None:
    with loop.host(range(8), rate=0.1):
        loop.train(loop.head.weight.data.zero_)
    assert loop.head.weight.any()
    assert "which the final weights undo" in capsys.readouterr().err


class _Renormed(nn.Embedding):
    def forward(self, logits: Tensor) -> Tensor:
        return logits + super().forward(torch.tensor(0))


@pytest.mark.slow
def test_embedding_may_rescale_itself(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    loop = Loop(tmp_path, _Renormed(1, 3, max_norm=0.1))
    with loop.host(*THREE_STEPS, rate=0.1):
        loop.train()
    assert "warning: the max_norm of 2.weight" in capsys.readouterr().err
