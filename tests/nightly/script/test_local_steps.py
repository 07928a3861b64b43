"""Scripts that exchange weights on real peers, against themselves on one machine."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from lab.scripts.machines import WATCHED, Machines, Script, open_machines

from psyche_p2p.model.checkpoint.pretrained import find_model
from tests.support.paths import ROOT
from tests.support.scripts import Recipes, cut_power, read_weights

pytestmark = pytest.mark.filterwarnings("ignore")  # transformers' and peft's
_WEIGHTS = ("--exchange", "weights")
_PYTHIA = (WATCHED, 0, "tests.support.pythia_script")
_PATH = ("env", f"PYTHONPATH={ROOT}:{ROOT / 'tools'}")


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    with open_machines(tmp_path) as opened:
        yield opened


@pytest.fixture(scope="module")
def alone(tmp_path_factory: pytest.TempPathFactory) -> Script:
    find_model("EleutherAI/pythia-14m")  # the scripts are offline
    with open_machines(tmp_path_factory.mktemp("alone")) as machines:
        script = machines.run("alone", *_PYTHIA, prefix=_PATH)
        script.finish()
    return script


def list_evaluations(script: Script) -> list[str]:
    return re.findall(r"'eval_loss': '(.*?)'", script.output)


@pytest.mark.parametrize(("killed", "bound"), [("guest", 0.01), ("host", 0.025)])
def test_loss_is_close_with_a_late_guest_and_a_power_cut(
    machines: Machines, tmp_path: Path, alone: Script, killed: str, bound: float
) -> None:
    (tmp_path / "host").mkdir()
    (hold := tmp_path / "host" / "hold").touch()
    host = machines.launch("host", *_WEIGHTS, *_PYTHIA, prefix=_PATH)
    guest = machines.launch("guest", "--join", host.code, *_PYTHIA, prefix=_PATH)
    guest.read("exchange weights")
    hold.unlink()
    guest.wait_for_steps(100)
    assert min(guest.rows) > 2
    if killed == "guest":
        cut_power(guest)
        host.finish()
        assert list_evaluations(host)[0] == list_evaluations(guest)[0]
    else:
        cut_power(host)
        host = machines.launch("host", *_PYTHIA, prefix=_PATH)  # the run has the exchange
        host.finish()
        guest.finish()
        assert read_weights(host) == read_weights(guest)
    loss, loss_alone = (float(script.read(r"held-out loss (\S+)")) for script in (host, alone))
    print(killed, loss, loss_alone)  # noqa: T201
    assert host.steps_done == alone.steps_done
    assert loss == pytest.approx(loss_alone, abs=bound)


def test_lone_host_has_exactly_the_scripts_weights(machines: Machines, alone: Script) -> None:
    host = machines.launch("host", *_WEIGHTS, *_PYTHIA, prefix=_PATH)
    host.finish()
    assert list_evaluations(host) == list_evaluations(alone)
    assert read_weights(host) == read_weights(alone)


@pytest.mark.parametrize(
    ("name", "flags", "row_s"),
    [
        ("grpo", "--reward_funcs rewards.count_e --max_completion_length 8", 0.06),
        ("kto", "", 0.06),
        ("sft", "--max_length 32 --optim adafactor --per_device_train_batch_size 1", 0.5),
    ],
    ids=["grpo", "kto", "adafactor"],
)
def test_steps_that_cannot_be_divided_are_shared(
    machines: Machines, tmp_path: Path, name: str, flags: str, row_s: float
) -> None:
    recipes = Recipes(tmp_path)
    for machine in ("host", "guest"):
        recipes.write_reward(machine)
    words = recipes.watch(name, slice(0, 160), f"{flags} --max_steps 32", row_s)
    host = machines.launch("host", *_WEIGHTS, "--machines", 2, *words)
    guest = machines.launch("guest", "--join", host.code, *words)
    host.finish()
    guest.finish()
    print(name, len(host.rows), len(guest.rows))  # noqa: T201
    assert sorted([*host.rows, *guest.rows]) == list(range(32))
    assert 12 <= len(guest.rows) <= 20
    assert read_weights(host) == read_weights(guest)


_SHORT_STEPS = """
import sys, torch, psyche_p2p
model = torch.nn.ParameterList([torch.ones(1), torch.ones(8000, 1000)])
sampler = psyche_p2p.Sampler(range(9000), 2)
adamw = torch.optim.AdamW(model.parameters())
optimizer = psyche_p2p.Optimizer(model, adamw, sampler, steps=int(sys.argv[1]))
for rows in sampler:
    model[0].sum().backward()
    optimizer.step()
    if optimizer.steps_done >= int(sys.argv[2]):
        optimizer.end_run()
"""
"""A loop whose passes take no time, with the steps of its recipe and those after which it stops."""


def test_short_steps_are_told_of_local_steps_and_of_their_limit(
    machines: Machines, tmp_path: Path
) -> None:
    (script := tmp_path / "loop.py").write_text(_SHORT_STEPS)
    host = machines.launch("gradients", script, 4000, 3)
    host.finish()
    host.read("4,000 steps take .* or more, and with --exchange weights about")
    host = machines.launch("weights", *_WEIGHTS, script, 60, 30)
    host.finish()
    host.read("rounds of 4 steps cannot hide the exchange")
    assert 30 < int(host.read(r"done after (\d+) steps")) <= 30 + 3 * 4
