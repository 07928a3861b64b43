"""Plain loops that exchange weights, against the loop alone and against the rule's arithmetic."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.optim import SGD, AdamW
from torch.optim.lr_scheduler import OneCycleLR, ReduceLROnPlateau, StepLR

import psyche_p2p
from psyche_p2p.common.errors import ConfigError, LossDiverged
from psyche_p2p.script.exchanges.local_steps import count_machines, interleave, scaled
from tests.support.script_group import Group

pytestmark = pytest.mark.slow  # torch's optimizers import its compiler
STEPS = 32
RATE = 0.01
INPUTS = torch.linspace(-99, 99, 256).view(64, 4).sin()


class Loop:
    """Two epochs of SGD with a constant gradient, so that the weights count the steps' rates."""

    def __init__(self, folder: Path, kind: Any = SGD, **named: Any) -> None:
        torch.manual_seed(0)
        self.model = self.make_model()
        self.own = kind(self.model.parameters(), RATE)
        self.named = {"steps": STEPS, "folder": folder, **named}
        self.steps: list[int] = []
        self.epochs: list[Tensor] = []
        self.factor = 1.0
        self.after_step: Callable[[], object] = lambda: None

    def make_model(self) -> Any:
        return nn.ParameterList([torch.zeros(4096)])

    def compute_loss(self, rows: list[int]) -> Any:
        return -self.factor * (self.model[0] * torch.linspace(0, 2, 4096)).sum()

    @property
    def weights(self) -> Tensor:
        return nn.utils.parameters_to_vector(self.model.parameters()).detach()

    @property
    def distance(self) -> float:
        """In steps of one machine."""
        return float(self.weights.mean()) / RATE

    def __call__(self, place: dict[str, Any]) -> None:
        sampler = psyche_p2p.Sampler(range(64), 4, shuffle=False)
        optimizer = psyche_p2p.Optimizer(self.model, self.own, sampler, **self.named, **place)
        with closing(optimizer):
            for _ in range(2):
                for rows in sampler:
                    self.steps.append(optimizer.steps_done)
                    self.compute_loss(rows).backward()
                    optimizer.step()
                    optimizer.zero_grad()
                    self.after_step()
                self.epochs.append(self.weights)


class Network(Loop):
    def make_model(self) -> Any:
        return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 4))

    def compute_loss(self, rows: list[int]) -> Any:
        return (self.model(INPUTS[rows]) - INPUTS[rows]).square().mean()


def finish(group: Group, *loops: Loop) -> None:
    for outcome in group.play(*loops):
        outcome.result()
    assert sorted(group.trained) == list(range(STEPS))
    assert all(torch.equal(loop.weights, loops[0].weights) for loop in loops)


def test_unequal_shares_interleave_and_count_as_fewer_machines() -> None:
    assert interleave((2, 4)) == [1, 0, 1, 1, 0, 1]
    assert count_machines((3, 1)) == 1.6


def test_rate_and_beta1_are_scaled_only_within_the_step() -> None:
    adamw = AdamW([nn.Parameter(torch.zeros(1))], 0.1, betas=(0.5, 0.9))
    (group,) = adamw.param_groups
    with scaled(adamw, 2, warmth=1):
        assert (group["lr"], group["betas"]) == (0.2, (0.25, 0.9))
    assert (group["lr"], group["betas"]) == (0.1, (0.5, 0.9))


def test_lone_host_has_exactly_the_weights_and_buffers_of_the_loop_alone(tmp_path: Path) -> None:
    host, alone = (Network(tmp_path, AdamW, max_grad_norm=0.1) for _ in range(2))
    host.named["schedule"] = OneCycleLR(host.own, RATE, STEPS)
    finish(Group(tmp_path, (3,)), host)
    scheduler = OneCycleLR(alone.own, RATE, STEPS)
    for weights in host.epochs:
        for rows in torch.arange(64).view(-1, 4):
            alone.compute_loss(rows.tolist()).backward()
            nn.utils.clip_grad_norm_(alone.model.parameters(), 0.1)
            alone.own.step()
            alone.own.zero_grad()
            scheduler.step()
        assert torch.equal(weights, alone.weights)
    torch.testing.assert_close(host.model.state_dict(), alone.model.state_dict(), atol=0, rtol=0)


@pytest.mark.parametrize("shares", [(1, 1), (4, 4), (3, 1), (2, 1, 1)])
def test_machines_cover_the_schedules_way_and_agree_after_each_epoch(
    tmp_path: Path, shares: tuple[int, ...]
) -> None:
    loops = [Loop(tmp_path, schedule="linear") for _ in shares]
    finish(Group(tmp_path, shares), *loops)
    assert loops[0].distance == pytest.approx((STEPS + 1) / 2, rel=0.03)
    assert torch.equal(loops[0].epochs[0], loops[1].epochs[0])
    assert sorted(step for loop in loops for step in loop.steps[2:]) == list(range(STEPS))


def test_machines_with_opposite_gradients_stay_two_rounds_from_their_mean(tmp_path: Path) -> None:
    host, guest = Loop(tmp_path), Loop(tmp_path)
    guest.factor = -1
    distances = []
    host.after_step = lambda: distances.append(host.distance)
    finish(Group(tmp_path, (1, 1)), host, guest)
    assert distances[-1] == pytest.approx(2 * 2 + 2, rel=0.2), "with the step that was just taken"


def test_steps_of_a_lost_update_count_once(tmp_path: Path) -> None:
    host = Loop(tmp_path)
    finish(Group(tmp_path, (4,), lost={2}), host)
    assert host.distance == pytest.approx(STEPS, abs=1)


def test_late_guest_begins_at_the_runs_weights_and_warms_up(tmp_path: Path) -> None:
    host, guest = Loop(tmp_path), Loop(tmp_path)
    rates = []
    guest.own.register_step_pre_hook(lambda own, *_: rates.append(own.param_groups[0]["lr"]))
    finish(Group(tmp_path, *[(4, 0)] * 6, (2, 2)), host, guest)
    assert guest.steps[2:] == [25, 27, 29, 31]
    assert rates == pytest.approx([2 * RATE * step / 16 for step in (1, 2, 3, 4)])
    assert host.distance == pytest.approx(28 + 10 / 16, abs=0.5)


@pytest.mark.parametrize(("factor", "line"), [(torch.nan, "not finite"), (100, "recent rounds")])
def test_wild_update_is_not_published(tmp_path: Path, factor: float, line: str) -> None:
    host, guest = Loop(tmp_path), Loop(tmp_path)
    guest.after_step = lambda: guest.steps[-1] < 8 or vars(guest).update(factor=factor)
    hosted, joined = Group(tmp_path, (2, 2)).play(host, guest)
    with pytest.raises(LossDiverged, match=line):
        joined.result()
    hosted.result()
    assert guest.distance == pytest.approx(8, abs=1)
    assert host.distance == pytest.approx(STEPS + 2, abs=1), "two steps had twice the rate"


@pytest.mark.parametrize(
    ("named", "line"),
    [
        ({"kind": AdamW}, "the optimizer is 'AdamW' in this script, 'SGD' in the run"),
        ({"kind": partial(SGD, momentum=0.5)}, r"momentum is \[0.5\] in this script"),
        ({"schedule": "cosine"}, "the schedule's course is '0.01, 0.0085"),
        ({"max_grad_norm": 2}, "max_grad_norm is 2.0"),
        ({"own_data": True}, "--own-data does not work"),
    ],
)
def test_guest_that_differs_is_refused(tmp_path: Path, named: dict[str, Any], line: str) -> None:
    _, joined = Group(tmp_path, (16, 16)).play(Loop(tmp_path), Loop(tmp_path, **named))
    with pytest.raises(ConfigError, match=line):
        joined.result()


def _step_scheduler(loop: Loop) -> None:
    loop.named["schedule"] = StepLR(loop.own, 100)
    loop.after_step = loop.named["schedule"].step


_REFUSED: dict[str, Callable[[Loop], object]] = {
    "rate of this LBFGS": lambda loop: vars(loop).update(own=torch.optim.LBFGS(loop.model)),
    "ReduceLROnPlateau": lambda loop: loop.named.update(schedule=ReduceLROnPlateau(loop.own)),
    "pass it as schedule": lambda loop: StepLR(loop.own, 1),
    "calls its scheduler's step": _step_scheduler,
    "changes its optimizer's": lambda loop: vars(loop).update(
        after_step=lambda: loop.own.param_groups[0].update(lr=1)
    ),
    "edits the weights": lambda loop: vars(loop).update(after_step=loop.model[0].data.zero_),
}


@pytest.mark.parametrize("line", _REFUSED)
def test_what_cannot_be_followed_is_refused(tmp_path: Path, line: str) -> None:
    loop = Loop(tmp_path)
    _REFUSED[line](loop)
    with pytest.raises(ConfigError, match=line):
        Group(tmp_path, (4,)).play(loop)[0].result()


def test_price_follows_the_rounds(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    finish(Group(tmp_path, (8, 8)), Loop(tmp_path), Loop(tmp_path))
    output = capsys.readouterr().err
    assert "costs quality once two train: with up to 4 steps" in output
    assert "now takes 8 steps between two exchanges; with up to 16 steps" in output
    assert "measured with AdamW, not with SGD" in output
