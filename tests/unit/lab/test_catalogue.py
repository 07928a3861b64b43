"""Every attack of the catalogue is described, and carried out by the engines that list it."""

import inspect
import re
import shlex
from pathlib import Path
from types import ModuleType

import pytest
from lab.attacks import byzantine_peer
from lab.attacks.catalogue import (
    ON_REAL_PEERS,
    SIMULATED,
    TRAINER_HARNESS,
    Attack,
    set_attack,
)
from lab.sim import byzantine as simulated_peer
from lab.sim import shards
from lab.sim.schedule import Schedule
from lab.sim.world import World
from lab.trainer import byzantine as byzantine_trainer
from lab.trainer.__main__ import parse_options
from lab.trainer.options import TrainerOptions


def find_named(*modules: ModuleType) -> set[Attack]:
    """Return the attacks that the code of these modules refers to."""
    code = "".join(map(inspect.getsource, modules))
    return {Attack[name] for name in re.findall(r"\bAttack\.([A-Z_]+)", code)}


def test_every_attack_has_a_docstring_and_an_engine() -> None:
    described = re.findall(r'(\w+) = "[a-z-]+"\n +"""', inspect.getsource(Attack))
    assert described == [attack.name for attack in Attack]
    assert {*SIMULATED, *ON_REAL_PEERS} == set(Attack)


def test_engines_implement_the_attacks_listed_for_them() -> None:
    assert find_named(simulated_peer, shards) == set(SIMULATED)
    assert find_named(byzantine_peer, byzantine_trainer) | {Attack.NONE} == set(ON_REAL_PEERS)


def test_engines_refuse_an_attack_under_which_they_would_stay_honest(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="grinder"):
        set_attack(tmp_path, Attack.GRINDER)
    with pytest.raises(ValueError, match="half-batch"):
        World(Schedule(seed=0, peers=4, rounds=1, byzantine=((3, (Attack.HALF_BATCH,)),))).run(1)


def test_byzantine_peer_keeps_the_options_of_its_trainer() -> None:
    arguments = ["start", "--home", "my home", *TrainerOptions(sample_s=0.5).peer_arguments()]
    command = shlex.split(byzantine_peer.with_byzantine_trainer(arguments)[-1])
    options = parse_options([*command[len(TRAINER_HARNESS) :], "3", "4"])
    assert options == TrainerOptions(sample_s=0.5, attacks=Path("my home"))
    with pytest.raises(ValueError, match="needs the lab's trainer"):
        byzantine_peer.with_byzantine_trainer([*arguments, "--trainer-command", "other"])
