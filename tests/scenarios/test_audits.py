"""Audits from the draw to the conviction. The world fails if an honest machine is accused."""

from itertools import pairwise
from pathlib import Path
from statistics import median

import pytest
from lab.attacks.catalogue import Attack
from lab.virtual.machine import Machine
from lab.virtual.scenes import (
    ADAMW,
    SHORT_EPOCHS,
    lasting,
    read_commands,
    start_run,
    start_with_attacker,
    tiny_run,
    until_accused,
    until_rewound,
)
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.common.errors import AuditFailed, Rejected
from psyche_p2p.config import load_run_config
from psyche_p2p.coordinator.sizes import MIN_ROUNDS
from psyche_p2p.node.jobs.auditor import Auditor
from psyche_p2p.wire.commands import RecordVerdict

OFTEN = "committee.audit_fraction=0.5"
OWNER_DECIDES = "committee.owner_decides=true"


def list_accusations(machine: Machine) -> list[RecordVerdict]:
    verdicts = (c for c in read_commands(machine) if isinstance(c, RecordVerdict))
    return [command for command in verdicts if command.verdict.is_failed]


def expect_ejection(world: World, convict: Machine) -> None:
    with pytest.raises(Rejected, match="ejected"):
        world.until_exit(convict)


@pytest.mark.ci_cases("adamw")
def test_honest_work_passes_across_epochs_and_tiers(
    world: World, optimizer: tuple[str, ...]
) -> None:
    founder, second, small = start_run(world, (0, 0, 1), *optimizer, OFTEN, *SHORT_EPOCHS)
    world.until_round(20)
    audits = founder.seen(events.Audited)
    assert {audit.verdict for audit in audits} == {"pass"}
    assert {audit.peer for audit in audits} == {second.id, small.id}
    assert not small.seen(events.Audited)


def test_of_two_machines_the_owners_bans_the_other_and_finishes_alone(world: World) -> None:
    founder, cheater = start_with_attacker(world, (0, 0), OFTEN, lasting(16))
    cheater.attack(Attack.OTHER_TEXT)
    expect_ejection(world, cheater)
    rewound = until_rewound(world, founder)
    result = world.until_exit(founder)
    assert (rewound.to_round, result.is_finished) == (0, True)
    assert all(
        cheater.id not in world.rounds[i].trainers for i in world.rounds if i > rewound.round
    )


@pytest.mark.quick
def test_of_two_machines_the_other_leaves_a_cheating_owner(world: World) -> None:
    founder, joiner = world.add(), world.add()
    founder.turn_byzantine()
    world.start_run(tiny_run(OFTEN))
    founder.attack(Attack.OTHER_TEXT)
    with pytest.raises(AuditFailed, match=rf"round \d+ of {founder.id}"):
        world.until_exit(joiner)
    world.until(lambda: founder.seen(events.MemberChanged, peer=joiner.id, what="withdrew"))
    assert not founder.seen(events.Rewound)


def test_a_peer_that_leaves_a_cheating_owner_keeps_the_weights_from_before(world: World) -> None:
    founder, joiner = world.add(), world.add()
    founder.turn_byzantine()
    world.start_run(tiny_run())
    world.until(lambda: world.last_round >= 100, within_s=400)
    founder.attack(Attack.CONSTANT_PUSH)
    result = world.until_exit(joiner)
    assert isinstance(result.failure, AuditFailed)
    assert result.rounds == 32
    assert (result.newest / "model.safetensors").exists()


@pytest.mark.ci_cases("adamw")
def test_two_of_three_convict_a_saboteur_whom_they_suspect(
    world: World, optimizer: tuple[str, ...]
) -> None:
    rare = "committee.audit_fraction=0.001"
    founder, second, saboteur = start_with_attacker(world, (0, 0, 0), *optimizer, rare)
    saboteur.attack(Attack.NEGATED)
    expect_ejection(world, saboteur)
    assert founder.has_logged("auditing an unusual update")
    until_rewound(world, founder, second)
    assert {command.auditor for command in list_accusations(founder)} == {founder.id, second.id}
    world.expect_one_root()


@pytest.mark.ci_cases("muloco")
def test_with_the_presets_short_retention_a_late_cheater_is_convicted_and_undone(
    world: World, optimizer: tuple[str, ...]
) -> None:
    """By round 85, peers have deleted old updates, and the log has thinned its rewind points."""
    preset = load_run_config(Path("fineweb-600m"))
    changes = (
        f"committee.audit_fraction={preset.committee.audit_fraction}",
        f"rounds.max_round_train_s={preset.rounds.max_round_train_s}",
        f"rounds.epoch_s={preset.rounds.epoch_s}",
    )
    founder, slow, cheater = machines = [world.add() for _ in range(3)]
    slow.device.tokens_per_s /= 2
    cheater.turn_byzantine()
    world.start_run(tiny_run(*optimizer, *changes))
    world.until_round(85)
    first_false = world.last_round
    cheater.attack(Attack.OTHER_TEXT)
    expect_ejection(world, cheater)
    rewound = until_rewound(world, founder, slow)
    assert 0 < rewound.to_round <= first_false
    assert not any(machine.has_logged("could not audit") for machine in machines)
    world.until_training(founder, slow)
    world.expect_one_root()


@pytest.mark.nightly
def test_at_the_largest_growth_honest_work_passes_and_a_cheater_is_ejected(world: World) -> None:
    """As in llama-100m, rounds grow to 32 local steps of 16 times the configured batch size."""
    machines = [world.add() for _ in range(3)]
    founder, second, cheater = machines
    for machine in machines:
        machine.device.tokens_per_s = 10_000
        machine.device.step_s = 0.001
        machine.link.mbit = 0.1
    cheater.turn_byzantine()
    samples = 32 * 16 * len(machines)
    budget = f"run.total_tokens={MIN_ROUNDS * samples * tiny_run().data.sequence_length}"
    world.start_run(tiny_run(f"rounds.global_batch_size={len(machines)}", budget))
    grown = world.until(lambda: founder.seen(events.RoundResized, samples=samples))[0]
    assert grown.local_steps == 32

    def list_audits() -> list[events.Audited]:
        audits = (audit for machine in machines for audit in machine.seen(events.Audited))
        return [audit for audit in audits if audit.round >= grown.round]

    world.until(lambda: len(list_audits()) >= len(machines))
    assert {audit.verdict for audit in list_audits()} == {"pass"}
    cheater.attack(Attack.OTHER_TEXT)
    expect_ejection(world, cheater)
    failed_round = min(audit.round for audit in list_audits() if audit.verdict == "fail")
    sizes = [size for size in founder.seen(events.RoundResized) if size.round <= failed_round]
    assert (sizes[-1].samples, sizes[-1].local_steps) == (samples, 32)
    until_rewound(world, founder, second)
    world.expect_one_root()


@pytest.mark.nightly
def test_deciding_owner_still_ejects_a_saboteur(world: World) -> None:
    *honest, saboteur = start_with_attacker(world, (0, 0, 0, 0), OWNER_DECIDES)
    saboteur.attack(Attack.NEGATED)
    expect_ejection(world, saboteur)
    until_rewound(world, *honest)
    world.expect_one_root()


def test_friends_leave_a_deciding_owner_that_cheats(world: World) -> None:
    founder, *friends = (world.add() for _ in range(3))
    founder.turn_byzantine()
    world.start_run(tiny_run(OFTEN, OWNER_DECIDES))
    founder.attack(Attack.OTHER_TEXT)
    with pytest.raises(AuditFailed, match=rf"round \d+ of {founder.id}"):
        world.until_exit(friends[0])


def test_a_false_accuser_is_heard_once_and_changes_nothing(world: World) -> None:
    founder, _, accuser = start_with_attacker(world, (0, 0, 0), OFTEN)
    accuser.attack(Attack.FALSE_ACCUSER)
    world.until(lambda: len(accuser.seen(events.Audited)) >= 5)
    world.expect_one_root()
    assert [command.auditor for command in list_accusations(founder)] == [accuser.id]
    assert not founder.seen(events.Rewound)


@pytest.mark.nightly
def test_a_cheater_is_convicted_by_the_audits_at_the_end_of_a_short_run(world: World) -> None:
    founder, second, cheater = (world.add() for _ in range(3))
    cheater.turn_byzantine()
    cheater.attack(Attack.OTHER_TEXT)  # from round 0: one honest round could be the one drawn
    world.start_run(tiny_run(lasting(4)))
    world.until(lambda: founder.seen(events.PhaseEntered, phase="COOLDOWN"))
    assert not founder.seen(events.Audited)
    expect_ejection(world, cheater)
    until_rewound(world, founder, second)
    assert world.until_exit(founder).history.unchecked_shares == {}


@pytest.mark.nightly
def test_with_reports_a_convict_stays_and_nothing_is_rewound(world: World) -> None:
    changes = OFTEN, 'committee.audit_action="report"'
    founder, _, cheater = start_with_attacker(world, (0, 0, 0), *changes)
    cheater.attack(Attack.OTHER_TEXT)
    until_accused(world, cheater, "failed an audit")
    world.until_training(cheater)
    assert not founder.seen(events.Rewound)


def test_false_targets_convict_the_teacher_and_not_its_student(world: World) -> None:
    changes = (
        "distillation.enabled=true",
        "distillation.start_round=0",
        "distillation.warmup_rounds=0",
    )
    founder, student, teacher = start_with_attacker(world, (0, 1, 0), OFTEN, *changes)
    teacher.attack(Attack.FALSE_TARGETS)
    expect_ejection(world, teacher)
    assert founder.seen(events.Audited, peer=teacher.id, work="targets", verdict="fail")
    until_rewound(world, founder, student)
    world.expect_one_root()


def test_last_audit_of_a_teacher_covers_its_targets_beside_its_honest_update(world: World) -> None:
    """It lies in the last 20 rounds, in which no routine audit ends."""
    changes = lasting(32), "distillation.enabled=true", "committee.audit_fraction=0.001"
    founder, _, teacher = start_with_attacker(world, (0, 1, 0), *changes)
    world.until_round(11)
    teacher.attack(Attack.FALSE_TARGETS)
    (audit,) = world.until(lambda: founder.seen(events.Audited, peer=teacher.id))
    assert (audit.work, audit.verdict) == ("targets", "fail")
    expect_ejection(world, teacher)


def test_a_trainer_that_no_member_can_audit_finishes_and_is_named(world: World) -> None:
    founder, *_ = start_run(world, (0, 1, 1), lasting(4))
    result = world.until_exit(founder)
    assert result.is_finished
    assert list(result.history.unchecked_shares) == [founder.id]


def test_an_auditor_passes_an_earlier_round_to_shorten_the_rollback(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """There is a rewind point every 8 rounds, and no routine audit draws the cheater."""
    monkeypatch.setattr(Auditor, "_run_routine", lambda auditor: auditor.turns.wait())
    founder, cheater = start_with_attacker(world, (0, 0), OFTEN, "rounds.max_round_train_s=400")
    world.until_round(15)
    cheater.attack(Attack.CONSTANT_PUSH)
    expect_ejection(world, cheater)
    assert [audit.verdict for audit in founder.seen(events.Audited)] == ["fail", "pass"]
    assert until_rewound(world, founder).to_round == 8


# Ways past the audits


def seed_run(world: World) -> tuple[str, ...]:
    return f"run.seed={world.seed}", f"data.shuffle_seed={world.seed}"


def test_a_sleeping_judge_does_not_save_a_saboteur(world: World) -> None:
    founder, judge, saboteur = start_with_attacker(world, (0, 0, 0), *ADAMW, *seed_run(world))
    first = world.last_round
    saboteur.attack(Attack.NEGATED)

    def is_alarmed(machine: Machine) -> bool:
        has_failed = bool(machine.seen(events.Audited, verdict="fail"))
        return has_failed or machine.has_logged("auditing an unusual update")

    # This is the worst moment: the judge still has its vote when the founder accuses.
    world.until(lambda: is_alarmed(founder) or is_alarmed(judge))
    judge.close_lid()
    expect_ejection(world, saboteur)
    assert world.last_round - first <= 20


@pytest.mark.ci_cases("and leaves")
@pytest.mark.parametrize("leaves", [False, True], ids=["to the end", "and leaves"])
def test_a_trainer_that_cheats_after_its_pass_is_convicted(world: World, leaves: bool) -> None:
    """The routine audit that runs meanwhile was drawn before the cheat."""
    founder, cheater = start_with_attacker(world, (0, 0), lasting(44 if leaves else 42))
    world.until_round(24)
    assert founder.seen(events.Audited, verdict="pass")
    cheater.attack(Attack.OTHER_TEXT)
    world.until_round(41)
    assert not founder.seen(events.Audited, verdict="fail")
    if leaves:
        cheater.interrupt()
        world.until_exit(cheater)
    else:
        expect_ejection(world, cheater)
    until_rewound(world, founder)


@pytest.mark.ci_cases("2")
@pytest.mark.parametrize("count", [2, 6])
def test_last_audits_are_shared_and_leave_nobody_out(world: World, count: int) -> None:
    founder, *_ = start_run(world, (0,) * count, lasting(8), *seed_run(world))
    world.until(lambda: founder.seen(events.PhaseEntered, phase="FINISHED"))
    own = ((at_s, event) for at_s, machine, event in world.trace if machine is founder)
    closed_s = [at_s for at_s, event in own if isinstance(event, events.RoundClosed)]
    round_s = median(after - before for before, after in pairwise(closed_s))
    assert world.now_s - closed_s[-1] <= 4 * round_s
    result = world.until_exit(founder)
    assert result.history.review == events.WorkReviewed("complete")
    assert len(result.other_trainers) == count - 1
    assert 0 < len(result.history.audits) <= 3


# Honest differences

FAULT = 0.35


def start_as_in_the_readme(world: World, *changes: str) -> None:
    """Let the first machine train alone for a while, and then invite the others."""
    founder, *friends = world.machines
    world.create_run(tiny_run(*changes), founder)
    founder.start()
    world.until_round(2)
    for friend in friends:
        world.join(friend)
    world.until_training(*friends)


@pytest.mark.ci_cases("friend")
@pytest.mark.parametrize(
    ("faulty", "changes"),
    # AdamW's bits may go down to 1 bit, where this fault shows only half and passes
    [(0, ()), (1, ()), (1, (*ADAMW, "optimizer.bits=2"))],
    ids=["founder", "friend", "adamw"],
)
def test_an_honest_difference_is_reported_once_without_ban_or_rewind(
    world: World, faulty: int, changes: tuple[str, ...]
) -> None:
    founder, friend = world.add(), world.add()
    founder.device.environment = "RTX 4090, PyTorch 2.9"
    friend.device.environment = "RX 7900, PyTorch 2.7"
    world.machines[faulty].device.gradient_error = FAULT
    start_as_in_the_readme(world, *changes, lasting(40))
    for machine in world.machines:
        result = world.until_exit(machine)
        assert (result.is_finished, result.failure) == (True, None)
        assert set(result.history.unchecked_shares) == {founder.id, friend.id}, (
            "a report is no pass"
        )
        (line,) = (line for line in machine.log if "results differ" in line)
        (report,) = machine.seen(events.DifferenceReported)
        assert f"{report.distance:.2f}" in line
        assert all(each.device.environment in line for each in world.machines)
        assert line.endswith(
            f"updates: psyche-peer run ban {friend.id} --failed-round {report.round}"
        )
    audits = founder.seen(events.Audited)
    assert len(audits) > 1
    assert all(0.25 < (audit.distance or 0) < 0.45 for audit in audits), audits
    assert not founder.seen(events.Rewound)


@pytest.mark.ci_cases("Attack.BACKDOOR")
@pytest.mark.parametrize("attack", [Attack.CONSTANT_PUSH, Attack.NEGATED, Attack.BACKDOOR])
def test_a_friends_gross_attack_is_beyond_the_tolerance(world: World, attack: Attack) -> None:
    founder, friend = world.add(), world.add()
    friend.turn_byzantine()
    friend.attack(attack)
    world.start_run(tiny_run(lasting(4)))
    expect_ejection(world, friend)
    assert until_rewound(world, founder).to_round == 0


def test_strict_audits_eject_a_friend_that_differs(world: World) -> None:
    founder, friend = world.add(), world.add()
    friend.device.gradient_error = FAULT
    friend.is_honest = False
    world.start_run(tiny_run(lasting(4), 'committee.audit_action="strict"'))
    with pytest.raises((Rejected, AuditFailed)):  # each of the two finds the other at fault
        world.until_exit(friend)
    until_rewound(world, founder)
    assert not founder.seen(events.DifferenceReported)


@pytest.mark.nightly
def test_a_witness_that_joins_later_hears_of_a_difference(world: World) -> None:
    founder, friend = world.add(), world.add()
    friend.device.gradient_error = FAULT
    world.start_run(tiny_run(OFTEN))
    world.until(lambda: founder.seen(events.DifferenceReported))
    witness = world.join(world.add(None))
    (report,) = world.until(lambda: witness.seen(events.DifferenceReported))
    assert report.bannable == (friend.id,)


@pytest.mark.ci_cases("zeros")
@pytest.mark.parametrize(
    "attack",
    [Attack.NEGATED, Attack.OTHER_TEXT, Attack.MASKED_BATCH],
    ids=["negated", "other samples", "zeros"],
)
def test_coarse_updates_hide_no_cheater(world: World, attack: Attack) -> None:
    founder, second, cheater = start_with_attacker(world, (0, 0, 0), OFTEN, "optimizer.bits=1.2")
    world.until(lambda: founder.seen(events.Audited, verdict="pass"))
    cheater.attack(attack)
    expect_ejection(world, cheater)
    until_rewound(world, founder, second)
    assert {command.auditor for command in list_accusations(founder)} == {founder.id, second.id}


def start_experts_with_attacker(world: World, rounds: int, stated: str = "") -> list[Machine]:
    """Start a mixture of experts with local steps, whose tolerance admits an update of zeros."""
    experts = "model.num_experts=8", "model.max_tier=0", "optimizer.local_steps=4"
    audits = OFTEN, "rounds.max_round_train_s=400"  # a last audit draws one of four rounds
    machines = [world.add() for _ in range(3)]
    machines[-1].turn_byzantine()
    machines[-1].device.environment = stated
    world.start_run(tiny_run(*audits, *experts, lasting(rounds)))
    world.until_round(0)
    return machines


def test_a_free_rider_in_a_mixture_of_experts_is_ejected(world: World) -> None:
    founder, second, rider = start_experts_with_attacker(world, rounds=12)
    world.until_round(2)
    rider.attack(Attack.ZEROS)
    expect_ejection(world, rider)
    until_rewound(world, founder, second)
    assert {command.auditor for command in list_accusations(founder)} == {founder.id, second.id}


@pytest.mark.parametrize("is_alike", [False, True], ids=["another machine", "the same machine"])
def test_half_an_update_with_noise_among_experts_shows_only_on_equal_arithmetic(
    world: World, is_alike: bool
) -> None:
    """This is a limit of the threat model. The saboteur is honest in its last rounds."""
    founder, _, saboteur = start_experts_with_attacker(
        world, rounds=16, stated="" if is_alike else "another GPU"
    )
    world.until_round(2)
    saboteur.attack(Attack.SCRAMBLED)
    world.until_round(9)
    saboteur.attack(Attack.NONE)
    result = world.until_exit(founder)
    audits = (audit for m in world.machines for audit in m.seen(events.Audited, peer=saboteur.id))
    assert {audit.verdict for audit in audits if 4 <= audit.round <= 9} == {"abstain"}
    assert result.history.review.peers == ((saboteur.id,) if is_alike else ())
