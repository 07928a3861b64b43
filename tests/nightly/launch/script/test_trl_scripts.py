"""More of the scripts that TRL ships, unchanged, against themselves on one machine."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from lab.scripts.machines import Machines, Script, open_machines

from tests.support.launch.scripts import (
    SFT,
    Recipes,
    read_weights,
)

pytestmark = pytest.mark.filterwarnings("ignore")  # transformers' and peft's
_ROW_S = 0.06
_GRPO = "--reward_funcs rewards.count_e --max_completion_length 8 --max_steps 8"
_KINDS = {
    "dpo": ("dpo", "--use_peft"),
    "reward": ("reward", "--use_peft --lora_task_type SEQ_CLS"),
    "kto": ("kto", "--gradient_accumulation_steps 4 --max_steps 8"),
    "grpo": ("grpo", f"{_GRPO} --gradient_accumulation_steps 4"),
    "grpo_one_group": ("grpo", _GRPO),
    "stream": ("sft", f"{SFT} --dataset_streaming --max_steps 12"),
    "by_length": ("sft", f"{SFT} --train_sampling_strategy group_by_length"),
}


@pytest.fixture
def recipes(tmp_path: Path) -> Recipes:
    return Recipes(tmp_path)


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    with open_machines(tmp_path) as opened:
        yield opened


def run_single(machines: Machines, words: list[object]) -> Script:
    script = machines.run("single", *words)
    script.finish()
    return script


def run_pair(machines: Machines, hosts: list[object], workers: list[object]) -> list[Script]:
    host = machines.launch("host", "--machines", 2, *hosts)
    worker = machines.launch("worker", "--join", host.code, *workers)
    host.finish()
    worker.finish()
    assert read_weights(host) == read_weights(worker)
    return [host, worker]


def read_share(host: Script) -> int:
    return int(host.read(r"Work: [^.]*worker (\d+)%"))


@pytest.mark.parametrize("kind", _KINDS)
def test_script_trains_its_rows_and_steps_with_a_worker(
    machines: Machines, recipes: Recipes, kind: str
) -> None:
    name, flags = _KINDS[kind]
    rows = slice(0, 100 if name in ("dpo", "reward") else 160)
    for machine in ("single", "host", "worker"):
        recipes.write_reward(machine)
    single = run_single(machines, recipes.watch(name, rows, flags))
    words = recipes.watch(name, rows, flags, _ROW_S)
    host, worker = run_pair(machines, words, words)
    assert host.steps_done == worker.steps_done == single.steps_done
    for step, trained in single.rows.items():  # the rows of a late answer are trained twice
        assert {*host.rows[step], *worker.rows.get(step, ())} == set(trained)
    assert read_share(host) >= 20
    # This tiny model generates too fast for a worker to help with that.
    assert not re.findall("psyche: warning: (?!.*rollouts).*", host.output + worker.output)
    if name == "sft":
        assert recipes.measure_loss(host) == pytest.approx(recipes.measure_loss(single), abs=0.01)


def test_kto_with_its_defaults_is_told_to_accumulate(machines: Machines, recipes: Recipes) -> None:
    words = recipes.watch("kto", slice(0, 64), "", _ROW_S)
    host, _ = run_pair(machines, words, words)
    host.read(
        "cannot be split by rows, which needs an unmodified model and a per-row loss of "
        "transformers or TRL; raise gradient_accumulation_steps"
    )


def test_slow_host_computes_little_and_still_evaluates_and_saves(
    machines: Machines, recipes: Recipes
) -> None:
    flags = f"{SFT} --num_train_epochs 3 --eval_strategy epoch --save_steps 7"
    hosts = recipes.watch("sft", slice(0, 128), flags, 3 * _ROW_S)
    workers = recipes.watch("sft", slice(0, 128), flags, _ROW_S / 2)
    host, worker = run_pair(machines, hosts, workers)
    assert read_share(host) > 50
    assert re.findall(r"'eval_loss'.*'epoch': '(.*)'", host.output) == ["1", "2", "3"]
    saved = {path.name for path in host.folder.glob("out/checkpoint-*")}
    assert saved == {f"checkpoint-{step}" for step in (7, 14, 21, 24)}
    assert not list(worker.folder.glob("out/checkpoint-*"))
