"""One Byzantine member. The world itself checks that no honest one is accused or ejected."""

import json

import pytest
from lab.attacks.catalogue import Attack
from lab.virtual.scenes import (
    ADAMW,
    SHORT_EPOCHS,
    list_dropped,
    read_commands,
    start_with_attacker,
    until_accused,
)
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.common.errors import (
    ExitCode,
    Rejected,
)
from psyche_p2p.wire.commands import Admit
from tests.support.cli.shell import run

_AUDITED = "committee.audit_fraction=0.5"


def test_peer_that_serves_corrupted_blobs_is_dropped(world: World) -> None:
    *_, attacker = start_with_attacker(world, (0, 0, 0))
    attacker.is_honest = False
    attacker.link.tamper = lambda method, data: data[::-1] if method == "Fetch" else data
    until_accused(world, attacker, "not chunk 0 of blob")
    assert world.config is not None
    # Three voters tolerate no attacker, so each of its rounds may last until the deadline.
    most_s = world.config.members.max_missed_rounds * world.config.rounds.max_round_train_s
    world.until(lambda: list_dropped(world), most_s)
    world.expect_one_root()
    assert list_dropped(world) == [attacker]


def test_equivocation_ejects_and_takes_no_work_back(world: World) -> None:
    *honest, attacker = start_with_attacker(world, (0, 0, 1, 0), *ADAMW)
    attacker.attack(Attack.EQUIVOCATING_TRAINER)
    with pytest.raises(Rejected):
        world.until_exit(attacker)
    until_accused(world, attacker, "two contributions for one batch")
    world.expect_one_root()
    for machine in honest:
        (ejected,) = machine.seen(events.MemberChanged, peer=attacker.id, what="ejected")
        assert ejected.reason.startswith("it signed two contributions for one batch in round")


def test_copies_and_delays_drop_no_honest_peer(world: World) -> None:
    unaudited = "committee.audit_fraction=0"  # or the first copy that is drawn ends the attack
    *_, attacker = start_with_attacker(world, (0, 0, 0, 0), *ADAMW, unaudited)

    def count_copies() -> int:
        return sum(attacker.id in c.trainers and c.accepted < 4 for c in world.rounds.values())

    attacker.attack(Attack.LATE_FREE_RIDER)
    world.until(lambda: count_copies() >= 5)
    attacker.attack(Attack.STRAGGLER)
    world.pass_rounds(10)
    assert list_dropped(world) in ([], [attacker])


def test_smaller_tiers_settle_a_dispute_over_the_full_model(world: World) -> None:
    *honest, attacker = start_with_attacker(world, (0, 1, 1, 0), *SHORT_EPOCHS)
    attacker.attack(Attack.FALSE_PARAMETERS)
    world.until(lambda: attacker.seen(events.Diverged))  # the log has overruled it
    world.until_training(*honest)
    world.expect_one_root()
    assert list_dropped(world) in ([], [attacker])
    assert any(machine.has_logged("recomputing the weights") for machine in honest)


@pytest.mark.nightly
def test_dropped_member_gets_back_in_through_a_flood_of_uninvited_joins(world: World) -> None:
    founder, _, victim, attacker = start_with_attacker(world, (0, 0, 1, 0), *ADAMW)
    attacker.attack(Attack.JOIN_FLOOD)
    victim.kill()
    world.until(lambda: victim in list_dropped(world))
    world.until_round(12)  # the flood grows with every round
    assert sum(isinstance(command, Admit) for command in read_commands(founder)) < 10
    victim.start()
    world.until_training(victim)


def test_valid_but_old_gradient_fails_an_audit(world: World) -> None:
    fixed = "optimizer.bits=4"  # at another width, an old update would be invalid
    founder, attacker = start_with_attacker(world, (0, 0), *ADAMW, _AUDITED, fixed)
    world.until(lambda: founder.seen(events.Audited, verdict="pass"))
    attacker.attack(Attack.OLD_WORK)
    world.until(lambda: founder.seen(events.Audited, verdict="fail"))


@pytest.mark.nightly
def test_trainer_on_other_text_stays_if_audits_only_report_and_fails_the_audit_command(
    world: World, capsys: pytest.CaptureFixture[str]
) -> None:
    reported = 'committee.audit_action="report"'
    founder, other, attacker = start_with_attacker(world, (0, 0, 0), _AUDITED, reported)
    attacker.attack(Attack.OTHER_TEXT)
    world.until(lambda: all(m.seen(events.Audited, verdict="fail") for m in (founder, other)))
    world.pass_rounds(8)
    assert not founder.seen(events.MemberChanged, what="ejected")
    assert not founder.seen(events.Rewound)
    assert run("inspect", "audit", "--home", founder.options.home, "--json") == ExitCode.INVALID
    rows = map(json.loads, capsys.readouterr().out.splitlines())
    assert [row["peer"] for row in rows if row["passed"] is False] == [attacker.id]
