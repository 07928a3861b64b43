"""Audit sampling and jury verdicts: cheaters are convicted, honest trainers never."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import replace

import pytest

from psyche_p2p.coordinator import Mempool, apply, due_commands, max_faulty
from psyche_p2p.coordinator.auditors import AUDIT_INTERVALS
from psyche_p2p.coordinator.audits import (
    MAX_FALSE_ACCUSATIONS,
    THOROUGH_REPLAYS,
    draw_audits,
    find_audit,
    has_jury,
    is_suspect,
    list_judges,
    make_judgements,
    select_replays,
)
from psyche_p2p.coordinator.epochs import ready_statement
from psyche_p2p.coordinator.mempool import Statements
from psyche_p2p.coordinator.misconduct import find_misconduct
from psyche_p2p.coordinator.state.replicated import new_member
from psyche_p2p.coordinator.state.require import require_account
from psyche_p2p.errors import Rejected
from psyche_p2p.hashing import hash_bytes
from psyche_p2p.ids import BlobHash, PeerId, RoundIndex, Tier
from psyche_p2p.wire import AuditOutcome, Phase, Verdict, Withdraw
from psyche_p2p.wire.commands import Enter, JuryVerdict, PeerSignature, RecordVerdict, Release
from psyche_p2p.wire.records import Audit
from tests.support.coordinator.world import (
    World,
    admit,
    identity,
    make_config,
    make_join,
    total_points,
)

INTERVAL = 2
DRAWS = 2000


def audited(
    peers: int = 5, share: float = 1.0, interval: int = INTERVAL, rounds: int = 100
) -> World:
    """Start a run in which, by default, every trainer is audited in every interval."""
    config = make_config(
        run={"total_rounds": rounds},
        committee={"audit_fraction": share, "audit_interval_rounds": interval},
        rounds={"epoch_s": 100_000.0},
    )
    world = World.start(config, peers)
    world.run_until(Phase.TRAIN, rounds=interval + 1)
    return world


def audit_of(world: World, peer: PeerId | None = None) -> Audit:
    """Return the newest audit, of `peer` if given."""
    return next(audit for audit in reversed(world.state.audits) if peer in (None, audit.peer))


def verdict(audit: Audit, *, is_failed: bool = True) -> Verdict:
    return Verdict(
        audit.peer, audit.first_round, AuditOutcome.FAIL if is_failed else AuditOutcome.PASS
    )


def deliver_verdicts(
    world: World, audit: Audit, accusers: Iterable[PeerId], acquitters: Iterable[PeerId] = ()
) -> bool:
    """Sign these judges' verdicts, and settle the audit if they suffice. Return True if so."""
    verdicts = [world.sign(judge, verdict(audit)) for judge in accusers]
    verdicts += [world.sign(judge, verdict(audit, is_failed=False)) for judge in acquitters]
    commands = list(make_judgements(world.state, verdicts))
    if commands:
        world.decide(*commands)
    return bool(commands)


def others(world: World, audit: Audit) -> list[PeerId]:
    return sorted(list_judges(world.state, audit) - {audit.auditor})


def convict(world: World, peer: PeerId) -> None:
    """Train until the peer is audited, and have all judges fail it."""
    for _ in range(4 * INTERVAL):
        drawn = [audit for audit in world.state.audits if audit.peer == peer]
        if drawn:
            assert deliver_verdicts(world, drawn[-1], list_judges(world.state, drawn[-1]))
            return
        world.run_until(Phase.TRAIN, rounds=world.state.closed_count + 1)
    raise AssertionError("its work was not sampled")


def test_every_trainer_is_audited_and_none_by_itself() -> None:
    world = audited()
    assert [audit.peer for audit in world.state.audits] == [
        member.peer for member in world.state.members
    ]
    assert all(audit.auditor != audit.peer for audit in world.state.audits)
    assert {audit.first_round for audit in world.state.audits} == {0}
    world.run_until(Phase.TRAIN, rounds=AUDIT_INTERVALS * INTERVAL + 3)
    ages = {world.state.closed_count - audit.first_round for audit in world.state.audits}
    assert max(ages) <= AUDIT_INTERVALS * INTERVAL + 2


def test_trainer_that_left_before_sampling_is_still_audited() -> None:
    """The sampling block is predictable: a cheater could leave for it, and return."""
    world = audited()
    leaver = world.state.members[0].peer
    withdraw(world, leaver)
    first = RoundIndex(INTERVAL)
    world.run_until(Phase.TRAIN, rounds=2 * INTERVAL + 1)
    audit = find_audit(world.state, leaver, first)
    assert audit is not None
    assert deliver_verdicts(world, audit, list_judges(world.state, audit))
    account = world.state.find_account(leaver)
    assert account is not None
    assert account.failed_round is not None


@pytest.mark.slow
@pytest.mark.parametrize("peers", [3, 16])
def test_busiest_auditor_stays_within_the_audit_fraction(peers: int) -> None:
    world = audited(peers, share=0.05, interval=16)
    waited, pairs = 0, Counter[tuple[PeerId, PeerId]]()
    for number in range(DRAWS):
        seed = BlobHash(hash_bytes(b"%d" % number))
        drawn = draw_audits(replace(world.state, seed=seed, audits=())).audits
        loads = Counter(audit.auditor for audit in drawn for _ in range(audit.replays))
        waited += max(loads.values(), default=0)
        pairs.update((audit.peer, audit.auditor) for audit in drawn)
    assert 0.048 < waited / (DRAWS * 16) < 0.052
    assert len(pairs) == peers * (peers - 1)
    assert max(pairs.values()) < 3 * min(pairs.values()), "colluders could predict their auditor"


def test_replayed_rounds_are_worked_ones_and_each_is_equally_likely() -> None:
    audit, worked = replace(audit_of(audited()), replays=2), list(map(RoundIndex, (3, 4, 9, 15)))
    drawn = Counter[RoundIndex]()
    for number in range(DRAWS):
        seeded = replace(audit, seed=BlobHash(hash_bytes(b"%d" % number)))
        assert select_replays(seeded, worked) == select_replays(seeded, reversed(worked))
        drawn.update(select_replays(seeded, worked))
    assert all(0.45 < drawn[index] / DRAWS < 0.55 for index in worked)
    assert select_replays(audit, worked[:1]) == worked[:1]


def test_only_the_auditor_closes_an_audit_alone() -> None:
    world = audited()
    audit = audit_of(world)
    for outcome in (AuditOutcome.PASS, AuditOutcome.INCONCLUSIVE):
        with pytest.raises(Rejected, match="only as part of a jury's"):
            record(world, audit, others(world, audit)[0], outcome)


def test_zero_audit_fraction_samples_no_audits() -> None:
    assert audited(share=0.0).state.audits == ()


def test_first_failed_audit_forfeits_points_and_second_ejects() -> None:
    world = audited()
    cheater = world.state.members[0].peer
    convict(world, cheater)
    account = world.state.find_account(cheater)
    assert account is not None
    assert (account.epoch_points, account.is_banned) == (0, False)
    assert account.failed_round == world.state.next_round
    totals = total_points(world.state)
    assert totals["forfeited"] > 0
    assert totals["issued"] == totals["pending"] + totals["settled"] + totals["forfeited"]
    assert all(audit.peer != cheater for audit in world.state.audits), (
        "earlier intervals are exempt"
    )
    convict(world, cheater)
    account = world.state.find_account(cheater)
    assert account is not None
    assert account.is_banned


@pytest.mark.slow
@pytest.mark.parametrize("count", range(5, 18))
def test_f_byzantine_judges_can_neither_convict_nor_acquit(count: int) -> None:
    """That holds while the honest judges are silent, and they decide without the Byzantine."""
    world, most = audited(count), max_faulty(count)
    audit = audit_of(world)
    judges = others(world, audit)
    assert len(judges) == count - 2
    assert not deliver_verdicts(world, audit, [audit.auditor, *judges[: most - 1]]), (
        "an honest trainer"
    )
    assert not deliver_verdicts(world, audit, [audit.auditor], judges[: most - 1]), (
        "a cheater and its allies"
    )
    assert deliver_verdicts(world, audit, [audit.auditor, *judges[most - 1 :]], judges[: most - 1])
    framed = audit_of(world)
    judges = others(world, framed)
    assert deliver_verdicts(
        world, framed, [framed.auditor, *judges[: most - 1]], judges[most - 1 :]
    )
    account = world.state.find_account(framed.auditor)
    assert account is not None
    assert account.false_accusations == 1


def test_auditor_with_two_false_accusations_audits_no_more() -> None:
    world = audited()
    accuser = world.state.members[0].peer
    for count in range(MAX_FALSE_ACCUSATIONS):
        while accuser not in {audit.auditor for audit in world.state.audits}:
            world.run_until(Phase.TRAIN, rounds=world.state.closed_count + 1)
        audit = next(audit for audit in world.state.audits if audit.auditor == accuser)
        assert deliver_verdicts(world, audit, [accuser], others(world, audit))
        account = world.state.find_account(accuser)
        assert account is not None
        assert account.false_accusations == count + 1
    for number in range(50):
        state = replace(world.state, seed=BlobHash(hash_bytes(b"%d" % number)), audits=())
        assert accuser not in {audit.auditor for audit in draw_audits(state).audits}


def record(world: World, audit: Audit, judge: PeerId, outcome: AuditOutcome) -> Audit | None:
    """Put a single verdict into the log, and return the audit if it is still open."""
    said = Verdict(audit.peer, audit.first_round, outcome)
    world.decide(RecordVerdict(judge, said, world.sign(judge, said).signature))
    return find_audit(world.state, audit.peer, audit.first_round)


def test_pass_closes_an_audit_with_the_next_block_and_gets_none_of_its_own() -> None:
    world = audited()
    audit = audit_of(world)
    passing = (world.sign(audit.auditor, verdict(audit, is_failed=False)),)
    assert due_commands(world.state, Statements(verdicts=passing), world.clock_ms) == ()
    world.pool = replace(world.pool, verdicts=passing)
    world.run_until(Phase.TRAIN, rounds=world.state.closed_count + 1)
    assert audit not in world.state.audits


@pytest.mark.slow
@pytest.mark.parametrize("outcome", [AuditOutcome.ABSTAIN, AuditOutcome.UNAUDITABLE])
def test_declined_audit_goes_on_and_only_a_quorum_blames_the_work(outcome: AuditOutcome) -> None:
    """Even then it convicts no trainer, however often: a crash can make honest work unauditable."""
    world = audited(7)
    peer, is_blamed = world.state.members[0].peer, outcome is AuditOutcome.UNAUDITABLE
    for _ in range(3):
        audit: Audit | None = audit_of(world, peer)
        for _ in range(5):
            assert audit is not None
            assert audit.auditor not in audit.declined
            before, audit = world.state, record(world, audit, audit.auditor, outcome)
        assert (audit is None, is_suspect(world.state, peer)) == (is_blamed, is_blamed)
        assert len(list(find_misconduct(before, world.state, world.blocks[-1]))) == is_blamed
        account = require_account(world.state, peer)
        assert (account.failed_round, account.epoch_points == 0) == (None, is_blamed)
        assert world.state.is_granted(peer) is not is_blamed
        world.run_until(Phase.TRAIN, rounds=world.state.closed_count + INTERVAL)


def test_suspect_is_audited_in_every_interval_until_one_passes() -> None:
    world = audited()
    peer = world.state.members[0].peer
    convict(world, peer)
    world.state = replace(world.state, rules=replace(world.state.rules, audit_permille=1))
    for outcome, stays in ((AuditOutcome.INCONCLUSIVE, True), (AuditOutcome.PASS, False)):
        world.state = replace(world.state, audits=())
        world.run_until(Phase.TRAIN, rounds=world.state.closed_count + 3 * INTERVAL)
        assert {audit.peer for audit in world.state.audits} == {peer}
        audit = audit_of(world)
        assert audit.replays == min(INTERVAL, THOROUGH_REPLAYS)
        assert record(world, audit, audit.auditor, outcome) is None
        assert is_suspect(world.state, peer) is stays


@pytest.mark.slow
@pytest.mark.parametrize("count", range(5, 14))
def test_f_byzantine_judges_harm_no_trainer_however_many_honest_ones_abstain(count: int) -> None:
    world, most = audited(count), max_faulty(count)
    audit = audit_of(world)
    byzantine, honest = (
        [audit.auditor, *others(world, audit)[: most - 1]],
        others(world, audit)[most - 1 :],
    )
    for judge in honest:
        assert record(world, audit, judge, AuditOutcome.ABSTAIN) is not None
        assert not deliver_verdicts(world, audit, byzantine)
    for judge in reversed(byzantine):
        assert record(world, audit, judge, AuditOutcome.UNAUDITABLE) is not None
        with pytest.raises(Rejected, match="does not judge"):
            record(world, audit, judge, AuditOutcome.UNAUDITABLE)
    assert not is_suspect(world.state, audit.peer)


def test_judge_that_abstains_does_not_save_a_cheater_with_a_colluder() -> None:
    world = audited(7)
    audit = audit_of(world)
    _colluder, unable, *honest = others(world, audit)
    assert not deliver_verdicts(world, audit, [audit.auditor, *honest])
    record(world, audit, unable, AuditOutcome.ABSTAIN)
    assert deliver_verdicts(world, audit, [audit.auditor, *honest])


def withdraw(world: World, peer: PeerId) -> None:
    gone = world.sign(peer, Withdraw(world.state.epoch, "", world.clock_ms))
    world.decide(Release(peer, gone.message, gone.signature))


def test_audit_of_an_auditor_that_left_is_handed_over() -> None:
    world = audited(6)
    audit = audit_of(world)
    withdraw(world, audit.auditor)
    world.run_until(Phase.TRAIN, rounds=2 * INTERVAL + 1)
    handed = find_audit(world.state, audit.peer, audit.first_round)
    assert handed is not None
    assert deliver_verdicts(world, handed, list_judges(world.state, handed))


def test_expired_audit_of_a_silent_auditor_is_replaced_by_one_of_another() -> None:
    world = audited()
    answered, *silent = world.state.audits
    record(world, answered, answered.auditor, AuditOutcome.PASS)
    world.state = replace(world.state, rules=replace(world.state.rules, audit_permille=0))
    world.run_until(Phase.TRAIN, rounds=(AUDIT_INTERVALS + 1) * INTERVAL + 1)
    assert len(world.state.audits) == len(silent)
    for expired in silent:
        audit = audit_of(world, expired.peer)
        assert audit.first_round == AUDIT_INTERVALS * INTERVAL
        assert audit.auditor != expired.auditor


def end_with_audits(peers: int = 5) -> World:
    """Return a run in its last cooldown, with the usual time of a cooldown over."""
    world = audited(peers, interval=8, rounds=12)
    world.run_until(Phase.COOLDOWN)
    world.state = replace(world.state, usual_round_ms=10_000)
    world.wait(world.state.rules.cooldown_ms / 1000 + 1)
    return world


def test_run_ends_with_the_last_verdict_and_its_last_interval_is_audited() -> None:
    world = end_with_audits()
    assert {audit.first_round for audit in world.state.audits} == {0, 8}
    for audit in world.state.audits:
        assert not world.step()
        passing = verdict(audit, is_failed=False)
        mempool = Mempool(world.state)
        assert mempool.take(world.envelope(audit.auditor, passing))
        assert mempool.has_urgent
        world.pool = replace(world.pool, verdicts=mempool.statements().verdicts)
        assert world.step()
    assert world.state.phase is Phase.FINISHED


def test_cheater_in_the_last_interval_is_convicted_before_the_run_ends() -> None:
    world = end_with_audits()
    audit = audit_of(world)
    assert deliver_verdicts(world, audit, list_judges(world.state, audit))
    world.wait(AUDIT_INTERVALS * 8 * 10)  # the other auditors are silent
    world.run_until(Phase.FINISHED)
    assert require_account(world.state, audit.peer).failed_round is not None


def test_run_waits_eight_rounds_per_replay_for_a_silent_auditor() -> None:
    world = end_with_audits()
    audits = tuple(replace(audit, replays=1) for audit in world.state.audits)
    world.state = replace(world.state, audits=audits)
    world.wait(7 * 10)
    assert not world.step()
    world.wait(10)
    assert world.step()
    assert world.state.phase is Phase.FINISHED


def test_run_without_a_jury_does_not_wait_for_audits() -> None:
    world = end_with_audits(4)
    assert world.step()
    assert world.state.phase is Phase.FINISHED


def test_last_rounds_of_an_epoch_are_audited_even_if_their_trainer_leaves() -> None:
    world = audited(interval=8)
    leaver = world.state.members[0].peer
    world.wait(100_000)
    world.run_until(Phase.COOLDOWN)
    end = world.state.closed_count
    withdraw(world, leaver)
    world.run_until(Phase.TRAIN)
    assert world.state.find_member(leaver) is None
    audit = audit_of(world, leaver)
    assert (audit.first_round, audit.rounds) == (8, end - 8)
    assert deliver_verdicts(world, audit, list_judges(world.state, audit))
    assert is_suspect(world.state, leaver)


def test_trainer_cannot_change_its_tier_within_an_interval_and_is_convicted_for_it() -> None:
    """It did true work at a small tier, and would return to fake the rest at the full one."""
    interval, cheater = 8, identity(1)
    config = make_config(
        run={"total_rounds": 100},
        committee={"audit_fraction": 1.0, "audit_interval_rounds": interval},
    )
    world = World.start(config, {n: make_join(tier=int(n == 1)) for n in range(1, 8)})
    world.run_until(Phase.TRAIN, rounds=1)
    withdraw(world, cheater.peer_id)
    world.wait(1)
    world.decide(admit(cheater, make_join(nonce=world.clock_ms), world.run_id))
    ready = world.sign(cheater.peer_id, ready_statement(world.state))
    with pytest.raises(Rejected, match="not a waiting trainer"):
        world.decide(Enter(world.state.epoch, (PeerSignature(ready.sender, ready.signature),)))
    tiers = set()
    while (state := world.state).closed_count < 2 * interval:
        slots = [(opened.round, slot) for opened in state.open_rounds for slot in opened.slots]
        tiers |= {(index // interval, s.tier) for index, s in slots if s.trainer == cheater.peer_id}
        world.run_until(Phase.TRAIN, rounds=state.closed_count + 1)
    assert tiers - {(2, 0)} == {(0, 1), (1, 0)}
    audit = audit_of(world, cheater.peer_id)
    assert (audit.first_round, audit.rounds, audit.tier) == (0, interval, 1)
    assert deliver_verdicts(world, audit, list_judges(world.state, audit))


def test_passing_verdicts_without_an_accusation_settle_nothing() -> None:
    world = audited()
    audit = audit_of(world)
    assert not deliver_verdicts(world, audit, [], others(world, audit))
    assert not deliver_verdicts(world, audit, [], [audit.auditor, *others(world, audit)])


def test_four_peers_judge_an_accusation_but_are_too_few_to_convict() -> None:
    world = audited(4)
    audit = audit_of(world)
    everyone = [member.peer for member in world.state.members if member.peer != audit.peer]
    assert not deliver_verdicts(world, audit, everyone)
    assert Mempool(world.state).take(world.envelope(audit.auditor, verdict(audit)))
    assert list_judges(world.state, audit) == set(everyone)
    with pytest.raises(Rejected, match="too few voters can judge"):
        world.decide(judgement(world, audit))


def judgement(world: World, audit: Audit, *, is_failed: bool = True) -> JuryVerdict:
    """Build a unanimous jury verdict against a trainer, or for it."""
    judged = verdict(audit, is_failed=is_failed)
    judges = (
        PeerSignature(judge, world.sign(judge, judged).signature) for judge in others(world, audit)
    )
    accusation = world.sign(audit.auditor, verdict(audit)).signature
    return JuryVerdict(audit.peer, audit.first_round, accusation, is_failed, tuple(judges))


def with_judge(command: JuryVerdict, peer: PeerId) -> JuryVerdict:
    judges = (*command.judges, PeerSignature(peer, command.accusation))
    return replace(command, judges=tuple(sorted(judges, key=lambda judge: judge.peer)))


def test_invalid_jury_verdict_is_rejected_with_its_reason() -> None:
    world = audited()
    audit = audit_of(world)
    good = judgement(world, audit)
    opened = RoundIndex(world.state.closed_count)
    with pytest.raises(Rejected, match="has no open audit"):
        world.decide(replace(good, first_round=opened))
    with pytest.raises(Rejected, match="1 of 2 verdicts in addition to the accusation"):
        world.decide(replace(good, judges=good.judges[:1]))
    with pytest.raises(Rejected, match="ascending order"):
        world.decide(replace(good, judges=good.judges[::-1]))
    with pytest.raises(Rejected, match="did not sign this Verdict"):
        world.decide(replace(good, is_failed=False))
    with pytest.raises(Rejected, match="accuses, and cannot judge"):
        world.decide(with_judge(good, audit.auditor))
    with pytest.raises(Rejected, match="does not judge"):
        world.decide(with_judge(good, identity(40).peer_id))
    world.decide(good)
    with pytest.raises(Rejected, match="has no open audit: it was not sampled, is settled"):
        world.decide(good)


def test_verdict_from_another_genesis_is_rejected() -> None:
    world, other = audited(), audited()
    other.state = replace(other.state, genesis=world.state.block_hash)
    with pytest.raises(Rejected, match="did not sign this Verdict"):
        world.decide(judgement(other, audit_of(world)))


def test_mempool_keeps_only_verdicts_that_a_block_can_use() -> None:
    world = audited()
    mempool, audit = Mempool(world.state), audit_of(world)
    judge, *rest = others(world, audit)

    def take(peer: PeerId, about: Verdict) -> bool:
        return mempool.take(world.envelope(peer, about))

    assert not take(judge, replace(verdict(audit), first_round=world.state.next_round))
    assert not take(audit.peer, verdict(audit, is_failed=False))
    assert not take(identity(40).peer_id, verdict(audit))
    assert take(judge, verdict(audit))
    assert not take(judge, verdict(audit)), "a duplicate"
    assert not take(judge, verdict(audit, is_failed=False)), "it has judged"
    assert not mempool.is_accused(audit)
    assert take(audit.auditor, verdict(audit))
    assert mempool.is_accused(audit)
    for peer in rest:
        assert take(peer, verdict(audit))
    assert mempool.has_urgent
    world.pool = mempool.statements()
    assert world.step()
    mempool.forget_before(world.state)
    assert mempool.statements().verdicts == ()
    assert not mempool.has_urgent


def test_a_trainer_is_judged_by_those_who_hold_its_tier() -> None:
    tiers = {1: 0, 2: 0, 3: 0, 4: 1, 5: 1, 6: 2, 7: 2}
    config = make_config(
        run={"total_rounds": 100},
        committee={"audit_fraction": 1.0, "audit_interval_rounds": 1},
    )
    world = World.start(config, {index: make_join(tier=tier) for index, tier in tiers.items()})
    world.run_until(Phase.TRAIN, rounds=2)
    state, audits = world.state, {tiers[i]: audit_of(world, identity(i).peer_id) for i in tiers}
    juries = {k: (len(list_judges(state, v)), has_jury(state, v)) for k, v in audits.items()}
    assert juries == {0: (2, False), 1: (4, True), 2: (6, True)}


@pytest.mark.parametrize(
    ("voters", "holders", "judges"),
    [
        (5, 5, 4),
        (10, 5, 0),
        (10, 6, 5),
        (66, 32, 0),
        (66, 33, 32),
        (100, 83, 0),
        (100, 84, 32),
        (250, 250, 32),
    ],
)
def test_byzantine_majority_of_a_tier_cannot_convict(
    voters: int, holders: int, judges: int
) -> None:
    """All f Byzantine voters may be among the few holders of an honest trainer's tier."""
    joins = [make_join(tier=0 if index < holders else 1) for index in range(voters)]
    members = (new_member(identity(index).peer_id, join) for index, join in enumerate(joins))
    state = replace(World.start(make_config()).state, members=tuple(members))
    peer, auditor = identity(1).peer_id, identity(0).peer_id
    audit = Audit(peer, auditor, RoundIndex(0), 1, 1, state.seed, Tier(0), 1)
    assert (len(list_judges(state, audit)) if has_jury(state, audit) else 0) == judges


def test_block_may_sample_and_settle_the_same_audit() -> None:
    """A Byzantine proposer knows which audits its block samples, and may have verdicts ready."""
    world = audited()
    world.run_until(Phase.TRAIN, rounds=2 * INTERVAL)
    while not (closing := due_commands(world.state, world.statements(), world.clock_ms)):
        world.wait(0.5)
    before = world.state
    drawn = replace(world, state=apply(before, world.propose(closing)))
    audit = audit_of(drawn)
    assert audit not in before.audits
    after = world.decide(*closing, judgement(drawn, audit))
    assert audit not in after.audits
    assert list(find_misconduct(before, after, world.blocks[-1])) == []
