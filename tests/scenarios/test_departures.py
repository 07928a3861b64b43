"""Honest peers leave, and the attackers that remain are more than a third, or the only holders."""

import pytest
from lab.attacks.catalogue import Attack
from lab.virtual.collusions import forge_weights
from lab.virtual.machine import Machine
from lab.virtual.promises import require_final_model
from lab.virtual.scenes import (
    continue_on,
    lasting,
    read_commands,
    start_run,
    start_with_attacker,
    tiny_run,
    until_rewound,
)
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.common.errors import Rejected
from psyche_p2p.node.jobs.checkpoints import TrainedModel
from psyche_p2p.observe.unchecked import describe_unchecked
from psyche_p2p.wire.commands import RecordVerdict
from tests.support.cli.terminal import Terminal
from tests.support.node.withholding import withhold_updates

_OFTEN = "committee.audit_fraction=0.5"
_CONFIRMED = "confirmed them by consensus"


def leave(world: World, *machines: Machine) -> None:
    for machine in machines:
        Terminal(world, machine).stop()


def withdraw(world: World, *machines: Machine) -> None:
    """Press Ctrl-C on these machines, and pass time only until the founder's log has each gone."""
    founder = world.machines[0]
    for machine in machines:
        machine.interrupt()
    world.until(lambda: len(founder.seen(events.MemberChanged, what="withdrew")) == len(machines))


def read_card(result: TrainedModel) -> str:
    return (result.newest / "README.md").read_text()


def require_confirmed(world: World, machine: Machine) -> None:
    """Pass time until a peer has ended with the run's model. The world refuses any false root."""
    result = world.until_exit(machine)
    require_final_model(world, result)
    assert result.unconfirmed is None
    assert _CONFIRMED in read_card(result)


def start_with_colluders(world: World, tiers: tuple[int, ...], *changes: str) -> list[Machine]:
    """Start a run whose second and third machine can attack, and let it close a round."""
    machines = [world.add(tier) for tier in tiers]
    for colluder in machines[1:3]:
        colluder.turn_byzantine()
    world.start_run(tiny_run(*changes))
    world.until_round(0)
    return machines


@pytest.mark.ci_cases("two of six")
@pytest.mark.parametrize(
    ("tiers", "leaving"),
    [((0, 0, 0, 1, 1, 1, 1), 1), ((0,) * 8, 4)],
    ids=["two of six", "two of four"],
)
def test_two_forgers_gain_nothing_from_departures(
    world: World, tiers: tuple[int, ...], leaving: int
) -> None:
    founder, first, second, *others = start_with_colluders(world, tiers, lasting(7))
    withdraw(world, *others[-leaving:])
    world.until(forge_weights(world, first, second))
    require_confirmed(world, founder)


@pytest.mark.ci_cases("two of six")
@pytest.mark.parametrize("leaving", [1, 3], ids=["two of six", "two of four"])
def test_two_false_accusers_eject_nobody_after_departures(world: World, leaving: int) -> None:
    tiers = (0, 0, 0, 1, 1, 1, 1)
    founder, first, second, *others = start_with_colluders(world, tiers, _OFTEN, lasting(7))
    withdraw(world, *others[-leaving:])
    for accuser in (first, second):
        accuser.attack(Attack.FALSE_ACCUSER)
    require_confirmed(world, founder)
    logged = (each for each in read_commands(founder) if isinstance(each, RecordVerdict))
    assert {each.auditor for each in logged if each.verdict.is_failed} == {first.id, second.id}
    assert not founder.seen(events.MemberChanged, what="ejected")


def test_honest_peers_finish_and_name_a_cheater_that_they_cannot_convict_without_the_founder(
    world: World,
) -> None:
    """The count of earlier invitees stands for 34 machines that have joined and left."""
    changes = _OFTEN, lasting(8), "resume.invitees=40"
    founder, *honest, cheater = start_with_attacker(world, (0,) * 6, *changes)
    founder.interrupt()
    world.until(lambda: honest[0].seen(events.MemberChanged, peer=founder.id, what="withdrew"))
    cheater.attack(Attack.NEGATED)
    world.until(lambda: any(machine.seen(events.Finished) for machine in honest), within_s=1000)
    for machine in honest:
        result = world.until_exit(machine)
        assert (result.is_finished, result.failure) == (True, None)
        (caveat,) = (each for each in describe_unchecked(result.history) if each.is_failure)
        assert caveat.text.startswith(f"{cheater} (")
        assert f"run ban {cheater.id}" in caveat.remedy


def test_forgery_is_not_logged_while_the_only_honest_holder_is_cut_off(world: World) -> None:
    founder, forger, narrow, *_ = (world.add(tier) for tier in (0, 0, 1, 1, 1))
    config = world.start_run(tiny_run(lasting(10)))
    world.until_round(1)
    world.partition(founder)
    forge_weights(world, forger)
    world.until_round(4)
    world.partition()
    world.point_code_at(config, narrow)
    joiner = world.join(world.add())
    require_confirmed(world, founder)
    assert all(not machine.seen(events.Diverged) for machine in (founder, joiner))


def test_owner_that_was_away_gets_the_result_although_nobody_serves_its_missed_updates(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    founder, holder, *_ = start_run(world, (0, 0, 1, 1), lasting(6))
    world.until_round(1)
    leave(world, founder)
    require_confirmed(world, holder)
    holder.start(serves_result=True)
    withhold_updates(monkeypatch, founder)
    founder.start()
    require_confirmed(world, founder)


def test_friend_that_finishes_the_run_is_named_as_its_signer_also_in_a_successor(
    world: World,
) -> None:
    founder, friend = start_run(world, (0, 0), lasting(6))
    world.until_round(1)
    leave(world, founder)
    line = f"only {friend} signed the weights of round"
    screen = Terminal(world, friend).finish()
    assert f"Not confirmed    {line}" in screen
    assert "Warning" not in screen

    friend.start(serves_result=True)
    founder.start()
    result = world.until_exit(founder)
    require_final_model(world, result)
    assert line in read_card(result)
    assert _CONFIRMED not in read_card(result)

    leave(world, friend)
    successor = continue_on(world, founder)
    assert successor.resume.invitees == 2
    continued = world.until_exit(founder)
    assert continued.unconfirmed.signers == (friend.id,)
    assert "They are not confirmed" in read_card(continued)
    assert f"continues run `{successor.resume.run[:16]}`" in read_card(continued)


@pytest.mark.ci_cases("0,1,1,1")
@pytest.mark.parametrize("tiers", ["0,0,0", "0,0,1", "0,1,1", "0,1,1,1"])
def test_mix_of_tiers_ends_confirmed_without_a_recount(world: World, tiers: str) -> None:
    machines = start_run(world, map(int, tiers.split(",")), lasting(6))
    require_confirmed(world, machines[0])
    for machine in machines[1:]:
        assert world.until_exit(machine).unconfirmed is None
    assert not any(machine.has_logged("recomputing the weights") for machine in machines)


@pytest.mark.nightly
def test_three_of_ten_invitees_keep_training_without_the_founder(world: World) -> None:
    machines = start_run(world, (0,) * 8 + (None,) * 2, lasting(24))
    world.until_round(0)
    leave(world, *machines[:6], machines[-1])
    result = world.until_exit(machines[6])
    assert result.is_finished
    assert result.unconfirmed is not None


@pytest.mark.nightly
def test_full_cheater_is_ejected_although_the_founder_cannot_judge_it(world: World) -> None:
    founder, cheater, *_ = (world.add(tier) for tier in (1, 0, 0, 0, 0, 1, 1))
    cheater.turn_byzantine()
    cheater.attack(Attack.NEGATED)
    world.start_run(tiny_run(_OFTEN))
    with pytest.raises(Rejected, match="ejected"):
        world.until_exit(cheater)
    assert until_rewound(world, founder).to_round == 0
