"""More of the scripts that TRL ships, unchanged, against themselves on one machine."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from lab.scripts.machines import Machines, Script, open_machines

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
_ROW_S = 0.06
_EPOCH = slice(0, 320)
_GRPO = "--reward_funcs rewards.count_e --max_completion_length 8 --max_steps 8"
_KINDS = {
    "dpo": ("dpo", "--use_peft"),
    "reward": ("reward", "--use_peft --lora_task_type SEQ_CLS"),
    "kto": ("kto", "--gradient_accumulation_steps 4 --max_steps 8"),
    "grpo": ("grpo", f"{_GRPO} --gradient_accumulation_steps 4"),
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


def run_alone(machines: Machines, words: list[object]) -> Script:
    script = machines.run("alone", *words)
    script.finish()
    return script


def run_pair(machines: Machines, hosts: list[object], guests: list[object]) -> list[Script]:
    host = machines.launch("host", "--machines", 2, *hosts)
    guest = machines.launch("guest", "--join", host.code, *guests)
    for script in (host, guest):
        script.finish()
    assert read_weights(host) == read_weights(guest)
    return [host, guest]


@pytest.mark.parametrize("kind", _KINDS)
def test_script_takes_its_steps_and_each_machine_half_of_the_work(
    machines: Machines, recipes: Recipes, kind: str
) -> None:
    name, flags = _KINDS[kind]
    rows = slice(0, 100 if name in ("dpo", "reward") else 160)
    for machine in ("alone", "host", "guest"):
        recipes.write_reward(machine)
    alone = run_alone(machines, recipes.watch(name, rows, flags))
    words = recipes.watch(name, rows, flags, _ROW_S)
    host, guest = run_pair(machines, words, words)
    assert host.steps_done == guest.steps_done == alone.steps_done
    assert len(list_closed_rounds(host)) == alone.steps_done
    assert count_rows(host) + count_rows(guest) == count_rows(alone)
    assert 0.35 < count_rows(guest).total() / count_rows(alone).total() < 0.65
    assert "warning: " not in "".join(_list_own_lines(host, guest))


@pytest.mark.parametrize(("name", "flags"), [("grpo", _GRPO), ("kto", "")])
def test_step_of_the_defaults_cannot_be_divided(
    machines: Machines, recipes: Recipes, name: str, flags: str
) -> None:
    recipes.write_reward("host")
    arguments = recipes.list_arguments(name, slice(0, 32), f"{flags} --max_steps 2")
    host = machines.launch("host", "-m", f"trl.scripts.{name}", *arguments)
    host.finish()
    assert "gradient_accumulation_steps" in host.read("a step cannot be divided.*")
    assert host.output.index("cannot be divided") < host.output.index("this code admits")


def _list_own_lines(*scripts: Script) -> list[str]:
    lines = (line for script in scripts for line in script.output.splitlines())
    return [line for line in lines if line.startswith("psyche: ")]


@pytest.fixture(scope="module")
def loss_alone(tmp_path_factory: pytest.TempPathFactory) -> float:
    recipes = Recipes(root := tmp_path_factory.mktemp("alone"))
    with open_machines(root) as machines:
        return recipes.measure_loss(run_alone(machines, recipes.watch("sft", _EPOCH, SFT)))


@pytest.mark.parametrize(("guest_is", "bound"), [("there", 0.01), ("late", 0.01), ("killed", 0.03)])
def test_loss_is_that_of_one_machine(
    machines: Machines, tmp_path: Path, loss_alone: float, guest_is: str, bound: float
) -> None:
    recipes = Recipes(tmp_path)
    words = recipes.watch("sft", _EPOCH, SFT, _ROW_S)
    if guest_is == "there":
        host, guest = run_pair(machines, words, words)
    else:
        host, guest = join_late(machines, tmp_path, words)
    if guest_is == "killed":
        guest.wait_for_steps(4)
        cut_power(guest)
        host.finish()
    else:
        for script in (host, guest):
            script.finish()
        assert host.steps_done == guest.steps_done == 20
        assert list((count_rows(host) + count_rows(guest)).values()) == [1] * 320
        assert read_weights(host) == read_weights(guest)
    loss = recipes.measure_loss(host)
    print(guest_is, loss, loss_alone)  # noqa: T201
    assert loss == pytest.approx(loss_alone, abs=bound)


def test_machine_five_times_slower_counts_and_does_not_slow_the_run(
    machines: Machines, recipes: Recipes
) -> None:
    """The rival is paced too: a step takes it, and the faster machine, about a second."""
    rows = slice(0, 1600)
    fast = recipes.watch("sft", rows, SFT, _ROW_S)
    alone = run_alone(machines, fast)
    host, guest = run_pair(machines, fast, recipes.watch("sft", rows, SFT, 5 * _ROW_S))
    accepted = count_accepted_rows(host, guest).total() / count_rows(guest).total()
    print(accepted, len(guest.rows), host.training_s / alone.training_s)  # noqa: T201
    assert host.steps_done == 100
    assert len(guest.rows) >= 90
    assert accepted >= 0.9
    assert host.training_s <= 1.05 * alone.training_s


def test_host_without_rows_still_evaluates_and_saves_in_each_epoch(
    machines: Machines, recipes: Recipes
) -> None:
    """One row takes the host longer than a step takes the guest."""
    flags = (
        "--max_length 32 --use_peft --per_device_train_batch_size 2 --num_train_epochs 3 "
        "--eval_strategy epoch --save_steps 7"
    )
    hosts, guests = (recipes.watch("sft", slice(0, 16), flags, row_s) for row_s in (2.0, 0.25))
    host, guest = run_pair(machines, hosts, guests)
    assert host.rows == {}
    assert host.steps_done == guest.steps_done == 24
    hosts_epochs, guests_epochs = (
        re.findall(r"'eval_loss'.*'epoch': '(.*)'", script.output) for script in (host, guest)
    )
    hosts_steps, guests_steps = (
        sorted(int(path.name.split("-")[1]) for path in script.folder.glob("out/checkpoint-*"))
        for script in (host, guest)
    )
    assert guests_epochs == ["1", "2", "3"]
    assert guests_steps == [7, 14, 21, 24]
    # The run does not wait for the host, which may be measuring its speed at that step.
    assert [int(float(epoch)) for epoch in hosts_epochs] == [1, 2, 3]
    assert [step // 7 for step in hosts_steps][:2] == [1, 2]
    assert hosts_steps[-1] == 24


def test_host_without_rows_goes_on_after_its_guests_power_cut(
    machines: Machines, recipes: Recipes
) -> None:
    flags = "--max_length 32 --use_peft --per_device_train_batch_size 2"
    hosts, guests = (recipes.watch("sft", slice(0, 24), flags, row_s) for row_s in (1.5, 0.15))
    host = machines.launch("host", "--machines", 2, *hosts)
    guest = machines.launch("guest", "--join", host.code, *guests)
    guest.wait_for_steps(8)
    assert host.rows == {}
    cut_power(guest)
    cut_s = time.monotonic()
    host.wait_for_steps(1)
    assert time.monotonic() - cut_s <= 20
    host.finish()
    accepted = count_accepted_rows(host, host) + count_accepted_rows(host, guest)
    assert list(accepted.values()) == [1] * 24


def test_small_private_file_does_not_spoil_a_large_one(
    machines: Machines, recipes: Recipes
) -> None:
    flags = "--max_length 32 --per_device_train_batch_size 20"
    large, small = slice(0, 2000), slice(2000, 2020)
    alone = run_alone(machines, recipes.watch("sft", large, flags))
    hosts, guests = (recipes.watch("sft", rows, flags, _ROW_S / 3) for rows in (large, small))
    host, guest = run_pair(machines, hosts, ["--own-data", *guests])
    guest.read("this machine has its own data")
    guest.read("trains 5 epochs of its rows, where the recipe has 1;")
    assert count_rows(host) == count_rows(alone)
    assert len(count_rows(guest)) == 20
    heldout, private = (
        [recipes.measure_loss(script, rows) for script in (host, alone)]
        for rows in (slice(-200, None), small)
    )
    print(heldout, private)  # noqa: T201
    assert heldout[0] == pytest.approx(heldout[1], abs=0.03)
    assert private[0] > private[1] - 0.3, "memorized"


def test_large_private_file_is_told_that_it_should_host(
    machines: Machines, recipes: Recipes
) -> None:
    flags = "--max_length 32 --per_device_train_batch_size 20"
    hosts, guests = (recipes.watch("sft", rows, flags) for rows in (slice(0, 20), slice(20, 2020)))
    _, guest = run_pair(machines, hosts, ["--own-data", *guests])
    guest.read(r"trains 0\.01 epochs of its rows, where the recipe has 1; .* machine host")
