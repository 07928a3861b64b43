"""Unchanged Trainer scripts under real launchers: stopping, resuming and rejoining."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from lab.scripts.machines import PATIENCE_S, Machines, open_machines

from tests.support.launch.scripts import (
    SFT,
    Recipes,
    read_weights,
)

pytestmark = pytest.mark.filterwarnings("ignore")  # transformers' and peft's
_ROWS = slice(0, 315)  # 20 steps, of which the last is short
_STOPPER = """
import sys
from datasets import load_dataset
from transformers import EarlyStoppingCallback
from trl import SFTConfig, SFTTrainer

rows = load_dataset(sys.argv[2])
config = SFTConfig(
    "out", max_steps=500, max_length=16, use_cpu=True, bf16=False, gradient_checkpointing=False,
    eval_strategy="steps", eval_steps=5, save_steps=5, load_best_model_at_end=True,
    disable_tqdm=True,
)
stop = EarlyStoppingCallback(early_stopping_patience=2, early_stopping_threshold=9.0)
trainer = SFTTrainer(
    sys.argv[1], config, train_dataset=rows["train"], eval_dataset=rows["test"],
    callbacks=[stop],
)
trainer.train()
trainer.save_model()
print("steps:", trainer.state.global_step)
"""


@pytest.fixture(scope="module")
def recipes(tmp_path_factory: pytest.TempPathFactory) -> Recipes:
    return Recipes(tmp_path_factory.mktemp("recipes"))


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    with open_machines(tmp_path) as opened:
        yield opened


def test_worker_rejoins_a_resumed_host_with_its_old_code(machines: Machines) -> None:
    words = ("-m", "tests.support.launch.sleepy_trainer")
    host = machines.launch("host", *words)
    worker = machines.launch("pc2", "--join", host.code, *words)
    host.wait_for_worker("pc2")
    host.process.send_signal(signal.SIGINT)
    assert host.process.wait(PATIENCE_S) == -signal.SIGINT
    worker.read("the host has stopped; waiting")
    checkpoint = host.read("saved (.*);")

    host = machines.shell("host", host.read("resume with: (.*)"))
    host.read(f"resuming from {checkpoint}")
    host.wait_for_worker("pc2")
    assert not list(host.folder.parent.glob("*/out/*.safetensors")), "nothing half-trained"
    (host.folder / "finish").touch()
    for script in (host, worker):
        script.finish()
    assert read_weights(host) == read_weights(worker)
    assert not list(worker.folder.glob("out/checkpoint-*"))


@pytest.mark.nightly
def test_local_sgd_resumes_with_a_worker_of_on(machines: Machines) -> None:
    words = ("--local-sgd", "--on", "cpu", "-m", "tests.support.launch.sleepy_trainer")
    first_shared_step = r"Local SGD with .* begins in step (\d+)"
    host = machines.launch("host", *words)
    host.read(first_shared_step)
    host.process.send_signal(signal.SIGINT)
    assert host.process.wait(PATIENCE_S) == -signal.SIGINT
    saved_step = int(host.read(r"saved .*checkpoint-(\d+);"))

    host = machines.shell("host", host.read("resume with: (.*)"))
    host.read(f"resuming from .*checkpoint-{saved_step}")
    assert int(host.read(first_shared_step)) > saved_step
    (host.folder / "finish").touch()
    host.finish()
    assert read_weights(host)


@pytest.mark.nightly
def test_hosts_early_stop_ends_all_with_equal_weights(
    machines: Machines, recipes: Recipes, tmp_path: Path
) -> None:
    arguments = recipes.list_arguments("sft", _ROWS, "")
    model, data = arguments[1], arguments[3]
    (script := tmp_path / "stopper.py").write_text(_STOPPER)
    host = machines.launch("host", "--machines", 2, script, model, data)
    worker = machines.launch("worker", "--join", host.code, script, model, data)
    for machine in (host, worker):
        machine.finish()
    assert host.read("steps: (.*)") == worker.read("steps: (.*)") == "15"
    assert read_weights(host) == read_weights(worker)


@pytest.mark.nightly
def test_resumed_script_has_the_weights_of_an_uninterrupted_one(
    machines: Machines, recipes: Recipes
) -> None:
    flags = f"{SFT} --optim adamw_torch --dataloader_num_workers 2"
    words = recipes.watch("sft", _ROWS, flags)
    whole = machines.launch("whole", *words)
    host = machines.launch("host", *words)
    (hold := host.folder / "hold").touch()
    host.wait_for_steps(2)
    os.killpg(host.script_process.pid, signal.SIGINT)  # with the loader's, as a terminal does
    host.read("finishing this step")
    hold.unlink()
    assert host.process.wait(PATIENCE_S) == -signal.SIGINT
    host = machines.launch("host", "--resume", *words)
    host.read("resuming from out/checkpoint-2")
    for script in (host, whole):
        script.finish()
    assert read_weights(host) == read_weights(whole)
