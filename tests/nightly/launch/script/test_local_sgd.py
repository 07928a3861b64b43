"""Local SGD with real models and TRL's trainers, against the same script on a single machine."""

from __future__ import annotations

import math
import multiprocessing
import os
import re
import runpy
import signal
from collections.abc import Callable, Iterator
from functools import partial
from itertools import count
from pathlib import Path
from statistics import fmean
from typing import Any

import pytest
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from psyche_p2p.model.checkpoint.pretrained import find_model
from tests.support.launch.habits import scripts, trainers
from tests.support.launch.local_sgd import fixed_rounds
from tests.support.launch.script_rig import Machine, Rig, flatten, get_machine, open_rig


@pytest.fixture
def rig(tmp_path: Path) -> Iterator[Rig]:
    with open_rig(tmp_path) as opened:
        yield opened


def _train(habit: Callable[[], Any], **settings: Any) -> Any:
    multiprocessing.set_start_method("fork", force=True)  # a script's default, for its DataLoader
    scripts.ARGUMENTS.update(logging_steps=1, **settings)
    trainer = habit()
    with fixed_rounds((1, 1)):
        trainer.train()
    return flatten(trainer.model), [each for each in trainer.state.log_history if "loss" in each]


def _start(rig: Rig, script: Callable[[], Any], **options: Any) -> tuple[Machine, Machine]:
    return rig.host(script, local_sgd=True, machines=2, **options), rig.worker(script)


def _with_more_rows(habit: Callable[[], Any]) -> Any:
    """Use the data for which the bound was set. For 97 rows, see docs/launch/benchmarks.md."""
    scripts.TEST_ROWS = 300
    scripts.TRAIN_ROWS = 193
    return habit()


def _measure_change(lines: list[dict[str, float]], key: str) -> float:
    return fmean(line[key] for line in lines[-8:]) - fmean(line[key] for line in lines[:2])


@pytest.mark.parametrize(
    "habit",
    [
        *(scripts.workers, scripts.class_weights, scripts.packing),
        *(scripts.lora_head, scripts.batch_norm, scripts.own_optimizer),
        *(scripts.lora_plus, scripts.best_model, scripts.short_epochs),
        *(trainers.adafactor, trainers.scaler),
        pytest.param(partial(_with_more_rows, scripts.stream), id="stream"),
        pytest.param(partial(_with_more_rows, scripts.scheduler), id="scheduler"),
    ],
)
def test_habit_learns_with_the_worker(rig: Rig, habit: Callable[[], Any]) -> None:
    script = partial(_train, habit)
    host, worker = _start(rig, script)
    weights, lines = host.finish()
    _, expected = rig.single(script).finish()
    assert host.get_share() > 0.3, host.output
    assert torch.equal(worker.finish()[0], weights)
    assert [line["step"] for line in lines] == [line["step"] for line in expected]
    # These models train from scratch, for which Local SGD is not meant.
    assert _measure_change(lines, "loss") / _measure_change(expected, "loss") > 0.5


@pytest.mark.parametrize("habit", [scripts.stream, scripts.scheduler])
def test_habit_keeps_its_schedule(rig: Rig, habit: Callable[[], Any]) -> None:
    script = partial(_train, habit)
    host, worker = _start(rig, script)
    weights, lines = host.finish()
    _, expected = rig.single(script).finish()
    assert host.get_share() > 0.3, host.output
    assert torch.equal(worker.finish()[0], weights)
    for key in ("step", "epoch", "learning_rate"):
        assert [line[key] for line in lines] == [line[key] for line in expected]


@pytest.mark.parametrize("habit", [scripts.adalora, scripts.unfreeze, scripts.prune])
def test_habit_continues_without_workers(rig: Rig, habit: Callable[[], Any]) -> None:
    host, _ = _start(rig, partial(_train, habit))
    assert host.finish()[0].isfinite().all()
    assert re.search("without workers, because (a callback's|the script has frozen)", host.output)


@pytest.mark.parametrize("habit", [trainers.sft, trainers.dpo])
def test_trls_metrics_are_those_of_their_steps(rig: Rig, habit: Callable[[], Any]) -> None:
    script = partial(_train, habit, learning_rate=0.0, max_steps=10)
    host, _ = _start(rig, script, bits=32)  # DPO's accuracy is the sign of a margin of zero
    _, expected = rig.single(script).finish()
    assert host.finish()[1] == [pytest.approx(line, rel=2e-3, abs=2e-3) for line in expected]
    assert host.get_share() == 0.4


def _kill_worker_after(steps: int, script: Callable[[], Any]) -> Any:
    counter = count(1)

    def on_step(*_: object) -> None:
        if next(counter) == steps and get_machine() == "worker":
            os.kill(os.getpid(), signal.SIGKILL)

    register_optimizer_step_post_hook(on_step)
    return script()


@pytest.mark.parametrize("habit", [trainers.grpo, trainers.rloo])
def test_rewards_rise_with_a_worker_that_dies(rig: Rig, habit: Callable[[], Any]) -> None:
    script = partial(_train, habit, max_steps=40, gradient_accumulation_steps=2)
    host, _ = _start(rig, partial(_kill_worker_after, 16, script))
    _, lines = host.finish()
    _, expected = rig.single(script).finish()
    assert host.get_share() > 0.3, host.output
    assert "unmerged steps itself" in host.output
    assert _measure_change(lines, "reward") > 0.5 * _measure_change(expected, "reward") > 0
    for line, single in zip(lines, expected, strict=True):
        assert line["num_tokens"] == pytest.approx(single["num_tokens"], rel=0.05)
        assert 0 < line["grad_norm"] < math.inf


def test_rollouts_that_span_steps_are_refused(rig: Rig) -> None:
    host = rig.host(partial(_train, trainers.grpo_off_policy), local_sgd=True)
    host.read("Local SGD cannot use the same rollouts in several steps")


def _run_pythia() -> None:
    runpy.run_module("tests.support.launch.pythia_script", run_name="__main__")


def _fine_tune_pythia(steps: int) -> None:
    with fixed_rounds((steps, steps)):  # planned rounds follow the clock, and so would the loss
        _run_pythia()


@pytest.mark.parametrize(
    ("script", "bound"),
    [
        pytest.param(
            partial(_kill_worker_after, 100, partial(_fine_tune_pythia, 1)), 0.01, id="dies"
        ),
        pytest.param(partial(_kill_worker_after, 100, _run_pythia), 0.01, id="dies-planned-rounds"),
        # 6% of the loss reduction, which is the cost that `launch` prints for such rounds.
        pytest.param(partial(_fine_tune_pythia, 4), 0.02, id="four-steps"),
    ],
)
def test_pythia_keeps_its_loss(rig: Rig, script: Callable[[], None], bound: float) -> None:
    find_model("EleutherAI/pythia-14m")
    host, _ = _start(rig, script)
    loss = float(host.read(r"held-out loss (\S+)")[1])
    expected = float(rig.single(script).read(r"held-out loss (\S+)")[1])
    assert host.get_share() > 0.2
    assert loss == pytest.approx(expected, abs=bound)
