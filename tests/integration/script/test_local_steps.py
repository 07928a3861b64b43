"""The life of Trainers that exchange weights, with stand-ins for their nodes."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
import transformers

import psyche_p2p
from tests.integration.script.test_trainers import make_trainer
from tests.support.script_group import Group

pytestmark = pytest.mark.filterwarnings("ignore")  # transformers' and peft's
STEPS = list(range(1, 19))


@pytest.fixture(autouse=True)
def _work_in(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


class Watched(transformers.TrainerCallback):  # type: ignore[misc]
    """A trainer of three epochs, and what its callbacks see."""

    def __init__(self, **settings: Any) -> None:
        usual = {"eval_strategy": "steps", "eval_steps": 7, "save_strategy": "epoch"}
        self.trainer = make_trainer(
            learning_rate=0.01, logging_steps=3, disable_tqdm=True, **usual | settings
        )
        self.trainer.add_callback(self)
        self.ended: list[int] = []
        self.own_steps = 0
        self.shown: dict[int, list[float]] = {}

    def __call__(self, place: dict[str, Any]) -> None:
        psyche_p2p.attach(self.trainer, **place)
        self.trainer.train()

    def on_step_end(self, _args: Any, state: Any, *_: Any, **__: Any) -> None:
        self.ended.append(state.global_step)

    def on_optimizer_step(self, *_: Any, **__: Any) -> None:
        self.own_steps += 1

    def on_evaluate(self, _args: Any, state: Any, *_: Any, model: Any, **__: Any) -> None:
        weights = torch.nn.utils.parameters_to_vector(model.parameters())
        self.shown[state.global_step] = weights.tolist()

    on_save = on_evaluate

    def list_logged(self, key: str) -> list[tuple[int, float]]:
        return [(log["step"], log[key]) for log in self.trainer.state.log_history if key in log]


def finish(group: Group, *scripts: Watched) -> None:
    for outcome in group.play(*scripts):
        outcome.result()


@pytest.mark.parametrize(
    "settings",
    [{"warmup_steps": 3}, {"optim": "adafactor", "lr_scheduler_type": "inverse_sqrt"}],
)
def test_lone_host_is_exactly_the_script(tmp_path: Path, settings: dict[str, Any]) -> None:
    alone = Watched(**settings)
    alone.trainer.train()
    path = "out/checkpoint-12/optimizer.pt"
    moments = torch.load(path)["state"]
    host = Watched(**settings)
    finish(Group(tmp_path, (4,)), host)
    assert host.shown == alone.shown
    for key in ("loss", "learning_rate", "grad_norm"):
        assert host.list_logged(key) == alone.list_logged(key)
    torch.testing.assert_close(torch.load(path)["state"], moments, atol=0, rtol=0)


@pytest.mark.ci_cases("shares1-lost1")
@pytest.mark.parametrize(("shares", "lost"), [((2, 2), ()), ((0, 3), ()), ((2, 2), {0, 4})])
def test_callbacks_see_each_step_once_and_the_same_weights(
    tmp_path: Path, shares: tuple[int, int], lost: set[int]
) -> None:
    host, guest = Watched(), Watched()
    finish(Group(tmp_path, shares, lost=lost), host, guest)
    assert host.ended == guest.ended == STEPS
    assert list(host.shown) == [6, 7, 12, 14, 18]
    assert host.shown == guest.shown
    assert (host.own_steps + guest.own_steps > len(STEPS)) == bool(lost)
    for step, rate in guest.list_logged("learning_rate"):
        assert rate == pytest.approx(0.01 * (19 - step) / 18)


def test_guests_own_evaluations_do_not_change_the_training(tmp_path: Path) -> None:
    hosts = Watched(), Watched()
    for host, every in zip(hosts, (7, 3), strict=True):
        finish(Group(tmp_path / str(every), (3, 3)), host, Watched(eval_steps=every))
    assert hosts[0].shown == hosts[1].shown
