"""A command that undoes work changes nothing until its user has confirmed it."""

import re

import pytest
from lab.virtual.scenes import lasting
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.common.errors import ConfigError
from tests.support.cli.terminal import Terminal, add, found, refuse, until_trained


@pytest.fixture(autouse=True)
def _enter_folder(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(world.folder)


def decline(owner: Terminal, command: str) -> None:
    for answer, error in (("", "nothing was changed"), ("no", "declined"), (None, "add --yes")):
        owner.answer = answer
        with pytest.raises(ConfigError, match=error):
            owner.enter(command)


@pytest.mark.parametrize(("answer", "option"), [("y", ""), (None, "--yes")])
def test_rewind(world: World, answer: str | None, option: str) -> None:
    owner = found(world)
    world.until_round(1)
    assert "is not closed" in refuse(owner, f"run rewind 9999 {owner.home}")
    assert not owner.questions
    decline(owner, f"run rewind 0 {owner.home}")
    assert re.search(r"from round \d+ to round 0\. It undoes 100% ", owner.questions[0])
    world.pass_rounds(2)
    assert not owner.machine.seen(events.Rewound)

    owner.answer = answer
    owner.enter(f"run rewind 0 {owner.home} {option}")
    world.until(lambda: owner.machine.seen(events.Rewound))


def test_ban_names_the_peer_and_any_rollback(world: World) -> None:
    owner = found(world)
    friend = add(world)
    friend.enter(f"{owner.read('join')} {friend.home}")
    until_trained(world, friend)
    world.pass_rounds(2)
    ban = f"run ban {friend.machine.id} {owner.home}"
    decline(owner, ban)
    assert f"This bans {friend.machine.options.name} (" in owner.questions[-1]
    assert "rolls the run back" not in owner.questions[-1]
    decline(owner, f"{ban} --failed-round {world.last_round - 1}")
    assert "rolls the run back" in owner.questions[-1]
    assert not owner.machine.seen(events.MemberChanged, what="ejected")


def test_only_a_successor_of_an_earlier_round_asks(world: World) -> None:
    owner = found(world, lasting(3))
    owner.finish()
    command = f"run continue --no-start --out next {owner.home}"
    decline(owner, f"{command} --round 1")
    assert "reached round 3. Its successor will start from round 1" in owner.questions[0]
    assert not (world.folder / "next").exists()
    assert "continues after 3 of 3 rounds" in owner.enter(f"{command} --round 3")
