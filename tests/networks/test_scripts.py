"""The scripts that TRL ships, unchanged, on real peers. Nothing here shards data by hand."""

from __future__ import annotations

import re
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from lab.scripts.machines import PATIENCE_S, Machines, Script, open_machines

from psyche_p2p.common.errors import ExitCode
from tests.support.habits.table import play_habit
from tests.support.scripts import (
    SFT,
    Recipes,
    count_accepted_rows,
    count_rows,
    cut_power,
    join_late,
    list_closed_rounds,
    read_weights,
)

pytestmark = pytest.mark.filterwarnings("ignore")  # transformers' and peft's
_ROWS = slice(0, 315)  # 20 steps, of which the last is short
_ROW_S = 0.06
"""A stand-in for a real model's passes: a step takes one machine about a second."""
_STOPPER = """
import sys, time
from datasets import load_dataset
from transformers import EarlyStoppingCallback, TrainerCallback
from trl import SFTConfig, SFTTrainer

class SlowEvaluation(TrainerCallback):
    def on_evaluate(self, args, state, control, **_):
        time.sleep(float(sys.argv[3]) if state.global_step == 5 else 0)

rows = load_dataset(sys.argv[2])
config = SFTConfig(
    "out", max_steps=500, max_length=16, use_cpu=True, bf16=False, gradient_checkpointing=False,
    eval_strategy="steps", eval_steps=5, save_steps=5, load_best_model_at_end=True,
    disable_tqdm=True,
)
stop = EarlyStoppingCallback(early_stopping_patience=2, early_stopping_threshold=9.0)
trainer = SFTTrainer(
    sys.argv[1], config, train_dataset=rows["train"], eval_dataset=rows["test"],
    callbacks=[SlowEvaluation(), stop],
)
trainer.train()
trainer.save_model()
print("best:", trainer.state.best_global_step, "of", trainer.state.global_step)
"""


@pytest.fixture(scope="module")
def recipes(tmp_path_factory: pytest.TempPathFactory) -> Recipes:
    return Recipes(tmp_path_factory.mktemp("recipes"))


@pytest.fixture(scope="module")
def alone(recipes: Recipes, tmp_path_factory: pytest.TempPathFactory) -> Script:
    with open_machines(tmp_path_factory.mktemp("alone")) as machines:
        script = machines.run("alone", *recipes.watch("sft", _ROWS, SFT))
        script.finish()
    return script


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    with open_machines(tmp_path) as opened:
        yield opened


@pytest.mark.nightly
def test_two_machines_take_the_steps_of_one(
    machines: Machines, recipes: Recipes, alone: Script
) -> None:
    words = recipes.watch("sft", _ROWS, SFT, _ROW_S)
    host = machines.launch("host", "--machines", 2, *words)
    guest = machines.launch("guest", "--join", host.code, *words)
    for script in (host, guest):
        script.finish()
        assert script.steps_done == alone.steps_done == 20
        script.read(r"done after 20 steps\. Rows: .*this machine \d+%.* That took")
    guest.read("this machine has the host's data")
    for step, rows in alone.rows.items():
        assert sorted(host.rows.get(step, []) + guest.rows.get(step, [])) == sorted(rows)
    assert count_rows(guest).total() > 315 / 4 < count_rows(host).total()
    assert read_weights(host) == read_weights(guest)
    assert not (host.folder / "out" / "_psyche-run" / "run.toml").exists()


@pytest.mark.nightly
def test_only_the_host_publishes(tmp_path: Path) -> None:
    play_habit("hub", tmp_path, is_timed=False)


def test_each_row_counts_once_though_a_late_joiner_is_killed(
    machines: Machines, recipes: Recipes, alone: Script, tmp_path: Path
) -> None:
    host, guest = join_late(machines, tmp_path, recipes.watch("sft", _ROWS, SFT, _ROW_S))
    guest.wait_for_steps(4)
    cut_power(guest)
    host.finish()
    assert min(guest.rows) > 0
    assert count_accepted_rows(host, guest)
    assert count_accepted_rows(host, host) + count_accepted_rows(host, guest) == count_rows(alone)
    assert any(closed.missed for closed in list_closed_rounds(host))
    assert 20 <= host.steps_done <= 22


@pytest.mark.nightly
def test_hosts_early_stop_ends_all_with_equal_weights(
    machines: Machines, recipes: Recipes, tmp_path: Path
) -> None:
    """One evaluation takes the guest far longer than a step, and the run waits for it."""
    arguments = recipes.list_arguments("sft", _ROWS, "")
    model, data = arguments[1], arguments[3]
    (script := tmp_path / "stopper.py").write_text(_STOPPER)
    host = machines.launch("host", "--machines", 2, script, model, data, 0)
    guest = machines.launch("guest", "--join", host.code, script, model, data, 12)
    for machine in (host, guest):
        machine.finish()
    assert host.read("best: (.*)") == guest.read("best: (.*)") == "15 of 17"
    assert read_weights(host) == read_weights(guest)
    assert not any(closed.missed for closed in list_closed_rounds(host))
    assert not (host.folder / "out" / "_psyche-run" / "run.toml").exists()


@pytest.mark.nightly
def test_resume_is_announced_and_other_data_is_refused(
    machines: Machines, recipes: Recipes, alone: Script
) -> None:
    """With `-m`, and nothing around the script."""
    arguments = recipes.list_arguments("sft", _ROWS, f"{SFT} --logging_steps 1")
    host = machines.launch("host", "-m", "trl.scripts.sft", *arguments)
    host.read("(?s)('loss'.*){3}")
    host.process.send_signal(signal.SIGINT)
    assert host.process.wait(PATIENCE_S) == -signal.SIGINT
    other = recipes.list_arguments("sft", slice(400, 715), SFT)
    host = machines.launch("host", "-m", "trl.scripts.sft", *other)
    assert host.process.wait(PATIENCE_S) == ExitCode.CONFIG
    host.read("error: this script has other data than the run had; that run is unfinished in")
    host = machines.launch("host", "-m", "trl.scripts.sft", *arguments)
    host.finish()
    host.read("resuming the unfinished run")
    host.read("done after 20 steps")
    assert len(re.findall("'loss'", host.output)) <= 18
    assert recipes.measure_loss(host) == pytest.approx(recipes.measure_loss(alone), abs=0.01)
