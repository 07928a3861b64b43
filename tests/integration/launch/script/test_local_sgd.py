"""Local SGD with real hosts and workers, on a model whose every step can be accounted for.

Row n's loss is linear in the weights `rows[n]` and `shared`. So under SGD, equal machines must
end with exactly the single-machine weights, and `rows` shows which batches were trained.
"""

from __future__ import annotations

import os
import re
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn

from tests.support.launch.local_sgd import fixed_rounds
from tests.support.launch.script_rig import Machine, Rig, flatten, get_machine, open_rig

_STEPS = 50
_LR = 0.01
_SLOW_PASS_S = 0.3


@pytest.fixture
def rig(tmp_path: Path) -> Iterator[Rig]:
    with open_rig(tmp_path) as opened:
        yield opened


class _Model(nn.Module):
    def __init__(self, rows: int) -> None:
        super().__init__()
        self.rows = nn.Parameter(torch.zeros(rows))
        self.shared = nn.Parameter(torch.zeros(()))
        self.gain = 1.0

    def forward(self, labels: Tensor) -> dict[str, Tensor]:
        if not self.training:
            return {"loss": self.rows.square().sum()}
        value = self.gain * (self.rows[labels] * (1 + labels % 7 / 7) + self.shared).sum()
        return {"loss": labels.sum() + value.detach() - value}


def _add_callback(trainer: Any, event: str, action: Callable[[], object]) -> None:
    from transformers import TrainerCallback

    def handle(*_: object, **__: object) -> None:
        action()

    trainer.add_callback(type("Callback", (TrainerCallback,), {event: handle}))


def _train(
    change: Callable[[Any], object] | None = None,
    shares: tuple[int, ...] | None = (2, 2),
    steps: int = _STEPS,
    **settings: Any,
) -> Any:
    from transformers import Trainer, TrainingArguments

    from psyche_p2p.launch.script.local_sgd import worker

    worker._WARM_UP_STEPS = settings.pop("warm_up", 1)
    defaults = {
        "optim": "sgd",
        "learning_rate": _LR,
        "lr_scheduler_type": "constant",
        "per_device_train_batch_size": 1,
        "gradient_accumulation_steps": 2,
        "max_grad_norm": 9,
        "num_train_epochs": 1,
        "logging_steps": 3,
        "save_strategy": "no",
        "disable_tqdm": True,
    }
    args = TrainingArguments("out", use_cpu=True, report_to=[], **defaults | settings)
    rows = [{"labels": row} for row in range(2 * steps)]
    trainer = Trainer(_Model(len(rows)), args, train_dataset=rows, eval_dataset=rows[:1])
    if change is not None:
        change(trainer)
    with fixed_rounds(shares) if shares else nullcontext():
        trainer.train()
    lines = [
        {key: value for key, value in line.items() if not key.endswith(("runtime", "second"))}
        for line in trainer.state.log_history
    ]
    return flatten(trainer.model), lines


def _start(rig: Rig, script: Callable[[], Any], **options: Any) -> tuple[Machine, Machine]:
    options = {"machines": 2, "bits": 32, **options}
    return rig.host(script, local_sgd=True, **options), rig.worker(script)


def _expect_same(found: Any, expected: Any) -> None:
    torch.testing.assert_close(found[0], expected[0], atol=1e-6, rtol=1e-4)
    assert found[1] == [pytest.approx(line, rel=1e-4) for line in expected[1]]


def _raise_gain(trainer: Any) -> None:
    model = trainer.model
    _add_callback(trainer, "on_step_begin", lambda: setattr(model, "gain", model.gain * 1.01))


def _add_noise(trainer: Any) -> None:
    trainer.model.rows.register_hook(lambda gradient: gradient + torch.randn_like(gradient))


def test_host_without_workers_is_the_script_bit_for_bit(rig: Rig) -> None:
    script = partial(_train, _add_noise, None, optim="adamw_torch", eval_strategy="steps")
    weights, lines = rig.host(script, local_sgd=True).finish()
    expected = rig.single(script).finish()
    assert torch.equal(weights, expected[0])
    assert lines == expected[1]


@pytest.mark.ci_cases("steps")
@pytest.mark.parametrize("strategy", ["steps", "epoch"])
def test_weights_logs_and_evaluations_are_a_single_machines(rig: Rig, strategy: str) -> None:
    settings: Any = {"lr_scheduler_type": "linear", "num_train_epochs": 2, "max_grad_norm": 2}
    script = partial(_train, _raise_gain, eval_strategy=strategy, eval_steps=14, **settings)
    host, worker = _start(rig, script)
    _expect_same(host.finish(), rig.single(script).finish())
    assert torch.equal(worker.finish()[0], host.finish()[0])
    assert host.get_share() == 0.49
    assert "94 to 100%" in host.output
    assert "That speedup measures steps" in host.output


def test_unequal_machines_cover_the_same_distance_at_two_bits(rig: Rig) -> None:
    host, _ = _start(rig, partial(_train, shares=(1, 3)), bits=None)
    assert float(host.finish()[0][-1]) == pytest.approx(_STEPS * _LR, rel=1e-3)
    assert host.get_share() == 0.72


def test_three_machines_train_only_if_asked_for(rig: Rig) -> None:
    script = partial(_train, shares=(2, 2, 2))
    host, _ = _start(rig, script, machines=3)
    rig.worker(script, "third")
    _expect_same(host.finish(), rig.single(script).finish())
    assert host.get_share() == host.get_share("third") == 0.32


# Failures


def _fail(kind: str, trainer: Any, machine: str = "worker") -> None:
    def strike(gradient: Tensor) -> Tensor:
        if get_machine() != machine or trainer.state.global_step < 18 or Path("hit").exists():
            return gradient
        Path("hit").touch()
        if kind.startswith("SIG"):
            os.kill(os.getpid(), signal.Signals[kind])
        if kind == "hang":
            time.sleep(999)
        if kind == "memory":
            raise torch.OutOfMemoryError("CUDA out of memory")
        return gradient * {"nan": torch.nan, "leap": 1e4}.get(kind, 1)

    trainer.model.shared.register_hook(strike)
    trainer.args.max_grad_norm = 1e9


@pytest.mark.ci_cases("SIGKILL-has left", "leap-recent rounds suggest")
@pytest.mark.parametrize(
    ("kind", "line"),
    [
        ("SIGKILL", "has left"),
        ("SIGSTOP", "no answer for"),
        ("hang", "no answer for"),
        ("memory", "out of memory"),
        ("nan", "not finite"),
        ("leap", "recent rounds suggest"),
    ],
)
def test_failure_costs_two_rounds_whose_batches_are_trained(rig: Rig, kind: str, line: str) -> None:
    script = partial(_train, partial(_fail, kind))
    host, _ = _start(rig, script)
    weights, lines = host.finish()
    expected = rig.single(script).finish()
    assert line in host.output
    assert 0 < int(host.read(r"batches of (\d+) unmerged")[1]) <= 4
    assert (weights / expected[0] - 1).abs().max() < 0.6
    assert float(weights[-1]) == pytest.approx(float(expected[0][-1]), rel=1e-4)
    assert lines == [pytest.approx(each, rel=1e-4) for each in expected[1]]


def _hang_in_slow_rounds(trainer: Any) -> None:
    def compute(_gradient: Tensor) -> None:
        with Path("passes").open("a") as file:
            print(time.monotonic(), file=file)
        time.sleep(_SLOW_PASS_S)

    trainer.model.shared.register_hook(compute)
    _fail("hang", trainer)


@pytest.mark.nightly
def test_hang_idles_the_host_for_only_a_round(rig: Rig) -> None:
    host, _ = _start(rig, partial(_train, _hang_in_slow_rounds, steps=30))
    host.finish()
    host.read("no answer for")
    times_s = [float(line) for line in (host.folder / "passes").read_text().split()]
    idle_s = max(after - before for before, after in pairwise(times_s[8:])) - _SLOW_PASS_S
    round_s = 4 * _SLOW_PASS_S
    assert idle_s < 1.5 * round_s


def _wait_for(trainer: Any, step: int, machine: str, joins: int) -> None:
    """Hold the host at a step until a worker has connected so often."""

    def wait() -> None:
        if trainer.state.global_step == step and get_machine() == "host":
            print("waiting", flush=True)  # noqa: T201
            log = Path("..", machine, "log")
            while not (log.exists() and log.read_text().count("joined the host") >= joins):
                time.sleep(0.05)
        if trainer.state.global_step >= step and get_machine() == "host":
            has_joined = Path("log").read_text().count(f"{machine} has joined") >= joins
            time.sleep(0 if has_joined else 1)

    _add_callback(trainer, "on_step_end", wait)


def _fail_and_return(trainer: Any) -> None:
    _fail("nan", trainer)
    _wait_for(trainer, 30, "worker", joins=2)


def test_failed_worker_returns_with_a_clean_optimizer(rig: Rig) -> None:
    host, worker = _start(rig, partial(_train, _fail_and_return, optim="adamw_torch"))
    assert torch.equal(host.finish()[0], worker.finish()[0])
    assert host.output.count("Local SGD with worker begins") == 2
    assert host.output.count("has left") == 1


def test_late_worker_warms_up(rig: Rig) -> None:
    late = partial(_wait_for, step=20, machine="worker", joins=1)
    script = partial(_train, late, steps=80, warm_up=16)
    host = rig.host(script, local_sgd=True, bits=32)
    host.read("waiting")
    rig.worker(script)
    skipped = sum(1 - step / 16 for step in range(1, 17))
    assert float(host.finish()[0][-1]) == pytest.approx((80 - skipped) * _LR, rel=1e-4)


def _delay_worker(trainer: Any) -> None:
    _wait_for(trainer, 8, "third", joins=1)
    trainer.model.shared.register_hook(lambda _: time.sleep(0.2 * (get_machine() == "worker")))


@pytest.mark.nightly
def test_faster_worker_replaces_a_slower_one_which_stands_by(rig: Rig) -> None:
    script = partial(_train, _delay_worker)
    host, worker = _start(rig, script)
    host.read("waiting")
    rig.worker(script, "third")
    _expect_same(host.finish(), rig.single(script).finish())
    assert torch.equal(worker.finish()[0], host.finish()[0])
    assert "worker stands by" in host.output
    assert host.get_share("third") > host.get_share() > 0


def test_host_that_diverges_stops(rig: Rig) -> None:
    host, _ = _start(rig, partial(_train, partial(_fail, "leap", machine="host")))
    host.read("LossDiverged: Local SGD has diverged on this machine")
    assert host.wait() == 1


def _at_step(step: int, action: str, trainer: Any, event: str = "on_step_end") -> None:
    def act() -> None:
        if trainer.state.global_step != step:
            return
        match action:
            case "interrupt":
                os.kill(os.getpid(), signal.SIGINT)
            case "stop":
                trainer.control.should_training_stop = True
            case "end epoch":
                trainer.control.should_epoch_stop = True
            case "edit":
                trainer.model.rows.data[0] = 7
            case "freeze":
                trainer.model.shared.requires_grad = False
            case "rename":
                trainer.model.mode = "other"
            case "evaluate":
                trainer.evaluate()

    _add_callback(trainer, event, act)


@pytest.mark.ci_cases("19")
@pytest.mark.parametrize("step", [19, 21, 22])
def test_ctrl_c_saves_the_merged_weights_anywhere_in_a_round(rig: Rig, step: int) -> None:
    host, _ = _start(rig, partial(_train, partial(_at_step, step, "interrupt")))
    host.read("KeyboardInterrupt")
    expected, _ = rig.single(partial(_train, max_steps=step)).finish()
    saved = load_file(host.folder / f"out/checkpoint-{step}/model.safetensors")
    torch.testing.assert_close(saved["rows"], expected[:-1])


@pytest.mark.parametrize("action", ["stop", "end epoch"])
def test_early_end_has_all_steps(rig: Rig, action: str) -> None:
    script = partial(_train, partial(_at_step, 19, action))
    host, _ = _start(rig, script)
    _expect_same(host.finish(), rig.single(script).finish())


def _evaluate_often(trainer: Any) -> None:
    def ask() -> None:
        trainer.control.should_evaluate = trainer.state.global_step % 4 == 0

    _add_callback(trainer, "on_step_end", ask)


def test_rounds_adapt_to_the_evaluations_that_a_callback_asks_for(rig: Rig) -> None:
    script = partial(_train, _evaluate_often, shares=(8, 8))
    host, _ = _start(rig, script)
    _expect_same(host.finish(), rig.single(script).finish())
    assert host.get_share() < 0.7


# What Local SGD cannot follow


def _differ(attribute: str, trainer: Any) -> None:
    if get_machine() == "worker" and attribute == "loss":
        trainer.model.gain = 2.0
    elif get_machine() == "worker":
        trainer.optimizer = torch.optim.AdamW(trainer.model.parameters())


@pytest.mark.parametrize(
    ("change", "line"),
    [
        (partial(_at_step, 19, "edit"), r"without workers.* edits trainer.model.rows.* last 5 st"),
        (partial(_at_step, 19, "freeze"), "without workers.* frozen or unfrozen"),
        (partial(_at_step, 19, "rename"), "without workers.* trainer.model.mode"),
        (partial(_at_step, 19, "", event="on_pre_optimizer_step"), "without workers.* gradients"),
        (partial(_at_step, 19, "evaluate"), "evaluates this machine's own weights"),
        (partial(_differ, "loss"), "excluded, because its gradient differs"),
    ],
)
def test_host_says_what_it_cannot_follow_and_trains_on(rig: Rig, change: Any, line: str) -> None:
    host, _ = _start(rig, partial(_train, change))
    assert (host.finish()[0] > _LR / 20).all()
    assert re.search(line, host.output)


def test_worker_with_another_optimizer_is_excluded(rig: Rig) -> None:
    _, worker = _start(rig, partial(_train, partial(_differ, "optimizer")))
    worker.read("its optimizer is AdamW")


def _use_rprop(trainer: Any) -> None:
    trainer.optimizer = torch.optim.Rprop(trainer.model.parameters())


@pytest.mark.parametrize(
    "settings",
    [
        {"change": _use_rprop},
        {"lr_scheduler_type": "reduce_lr_on_plateau", "eval_strategy": "epoch"},
    ],
)
def test_unscalable_recipe_is_refused(rig: Rig, settings: dict[str, Any]) -> None:
    rig.host(partial(_train, **settings), local_sgd=True).read("ConfigError: Local SGD cannot")


def _pace(trainer: Any) -> None:
    pass_s = 0.03 if get_machine() == "host" else 0.01
    trainer.model.shared.register_hook(lambda _: time.sleep(pass_s))


@pytest.mark.nightly
def test_planned_rounds_use_the_worker(rig: Rig) -> None:
    host, _ = _start(rig, partial(_train, _pace, shares=None, steps=120), bits=None)
    assert float(host.finish()[0][-1]) == pytest.approx(120 * _LR, rel=0.2)
    assert host.get_share() > 0
