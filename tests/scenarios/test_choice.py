"""A peer trains what fits its memory, which may differ from one start to the next."""

import re
from dataclasses import dataclass

import pytest
from lab.virtual.machine import Machine
from lab.virtual.scenes import start_run, tiny_run
from lab.virtual.world import World

from psyche_p2p.api import doctor
from psyche_p2p.common import events
from psyche_p2p.common.ids import Helper, Tier
from psyche_p2p.model.spec.memory import estimate_bytes
from psyche_p2p.node.joining.invite_code import parse_invite_code
from psyche_p2p.training.devices import memory
from tests.support.cli.terminal import Terminal, add, find_command, found, refuse, until_trained

_WIDE = "model.intermediate_size=1024"
_AMPLE_BYTES = 1 << 40


@dataclass
class Memory:
    """The free memory that the next trainer finds."""

    free_bytes: int = _AMPLE_BYTES

    def fit(self, percent: int) -> None:
        config = tiny_run(_WIDE)
        self.free_bytes = estimate_bytes(
            config, Tier(0), 1, recomputes=True, helper=Helper(percent)
        )


@pytest.fixture
def ram(world: World, monkeypatch: pytest.MonkeyPatch) -> Memory:
    monkeypatch.chdir(world.folder)
    ram = Memory()
    monkeypatch.setattr(memory, "available_bytes", lambda _: ram.free_bytes)
    return ram


def train_twice(world: World, machine: Machine) -> None:
    """The first accepted update may be one from before a restart."""
    for _ in range(2):
        until_trained(world, Terminal(world, machine))


def test_doctor_shows_the_choice_and_a_refusal_names_what_works(
    world: World, ram: Memory, monkeypatch: pytest.MonkeyPatch
) -> None:
    owner = found(world, _WIDE)
    friend = add(world)
    invitation = find_command(owner.enter(f"run invite {owner.home}"))
    code = invitation.split()[-1]
    join = f"{invitation} {friend.home}"
    ram.fit(25)
    monkeypatch.setattr(doctor, "SystemHost", lambda: friend.machine)
    friend.machine.launch(doctor.examine_run(parse_invite_code(code), friend.machine.options))
    choice = "25% of each FFN, as a helper, because tier 0 needs about"
    work, disk = world.until_exit(friend.machine)
    assert choice in work.detail
    assert disk.remedy is None
    with monkeypatch.context() as full:
        full.setattr("psyche_p2p.node.permission.disk.measure_free_bytes", lambda _: 1000)
        friend.machine.launch(doctor.examine_run(parse_invite_code(code), friend.machine.options))
        _, disk = world.until_exit(friend.machine)
    assert "--home" in disk.remedy

    for given in ("--tier 0", "--helper-fraction 0", "--helper-fraction 0.5"):
        error = refuse(friend, f"{join} {given}")
        assert re.search("needs about .*; use --helper-fraction 0.25 instead", error)
    for given in ("--helper-fraction 0.25", ""):
        friend.enter(f"{join} {given}")
        train_twice(world, friend.machine)
        assert friend.machine.has_logged(choice) == (not given)
        friend.stop()

    ram.free_bytes = 1
    witness = find_command(refuse(friend, join))
    friend.machine.forget_history()
    friend.enter(f"{witness} --bootstrap {code} {friend.home}")
    world.until(lambda: friend.machine.seen(events.Attested))


@pytest.mark.ci_cases("1-false", "2-false")
@pytest.mark.parametrize(
    ("trainers", "decides"), [(1, "false"), (2, "false"), (2, "true"), (4, "false")]
)
def test_crashed_peer_returns_with_other_memory(
    world: World, ram: Memory, trainers: int, decides: str
) -> None:
    machines = start_run(world, (0,) * trainers, _WIDE, f"committee.owner_decides={decides}")
    machine = machines[0 if decides == "true" else -1]
    train_twice(world, machine)
    machine.kill()
    ram.fit(50)
    machine.start()
    train_twice(world, machine)
    assert machine.has_logged("50% of each FFN")

    ram.free_bytes = _AMPLE_BYTES
    machine.kill_trainer()  # its successor must stay a helper, as the slots say
    train_twice(world, machine)

    machine.kill()
    machine.forget_history()
    machine.start()
    train_twice(world, machine)
    assert machine.has_logged("trains the full model")
    for other in machines:
        assert not other.seen(events.PeerFaulted)
        assert not other.seen(events.MemberChanged, what="dropped")
