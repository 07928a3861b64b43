"""Whose work is repeated, and what a quorum's word about it does: to liars, and never to others."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import replace

import pytest

from psyche_p2p.coordinator import Mempool, apply, due_commands, max_faulty
from psyche_p2p.coordinator.audits import (
    AUDIT_WINDOWS,
    MAX_FALSE_ACCUSATIONS,
    draw_audits,
    find_audit,
    has_jury,
    list_judges,
    list_suspects,
    make_judgements,
)
from psyche_p2p.coordinator.misconduct import find_misconduct
from psyche_p2p.coordinator.state.replicated import new_member
from psyche_p2p.errors import Rejected
from psyche_p2p.hashing import hash_bytes
from psyche_p2p.ids import BlobHash, PeerId, RoundIndex
from psyche_p2p.wire import Phase, Verdict, Withdraw
from psyche_p2p.wire.commands import Judge, PeerSignature, Release
from psyche_p2p.wire.records import Audit
from tests.coordinator.world import World, identity, make_config, make_join, total_points

WINDOW = 2
DRAWS = 3000


def audited(peers: int = 5, share: float = 1.0, window: int = WINDOW) -> World:
    """A run in which, unless less is wanted, everybody's work is repeated in every window."""
    config = make_config(
        run={"total_rounds": 100},
        committee={"audit_fraction": share},
        optimizer={"reset_interval_rounds": window},
        rounds={"epoch_s": 100_000.0},
    )
    world = World.start(config, peers)
    world.run_until(Phase.TRAIN, rounds=window + 1)
    return world


def audit_of(world: World, peer: PeerId | None = None) -> Audit:
    """The newest audit, of this peer if one is named."""
    return next(one for one in reversed(world.state.audits) if peer in (None, one.peer))


def verdict(audit: Audit, *, is_failed: bool = True) -> Verdict:
    return Verdict(audit.peer, audit.first_round, is_failed)


def hear(
    world: World, audit: Audit, accusers: Iterable[PeerId], friends: Iterable[PeerId] = ()
) -> bool:
    """Let these judges speak, and settle the audit if that is enough; whether it is."""
    said = [world.say(one, verdict(audit)) for one in accusers]
    said += [world.say(one, verdict(audit, is_failed=False)) for one in friends]
    commands = list(make_judgements(world.state, said))
    if commands:
        world.decide(*commands)
    return bool(commands)


def others(world: World, audit: Audit) -> list[PeerId]:
    return sorted(list_judges(world.state, audit) - {audit.auditor})


def convict(world: World, peer: PeerId) -> None:
    """Its work is drawn, and everyone finds that it is other work."""
    for _ in range(4 * WINDOW):
        drawn = [one for one in world.state.audits if one.peer == peer]
        if drawn:
            assert hear(world, drawn[-1], list_judges(world.state, drawn[-1]))
            return
        world.run_until(Phase.TRAIN, rounds=world.state.closed_count + 1)
    raise AssertionError("its work was not drawn")


def test_everybody_is_drawn_and_nobody_audits_itself() -> None:
    world = audited()
    assert [one.peer for one in world.state.audits] == [one.peer for one in world.state.members]
    assert all(one.auditor != one.peer for one in world.state.audits)
    assert {one.first_round for one in world.state.audits} == {0}
    world.run_until(Phase.TRAIN, rounds=AUDIT_WINDOWS * WINDOW + 3)
    ages = {world.state.closed_count - one.first_round for one in world.state.audits}
    assert max(ages) <= AUDIT_WINDOWS * WINDOW + 2


@pytest.mark.parametrize("share", [1.0, 0.001])
def test_who_left_before_the_draw_answers_for_its_work(share: float) -> None:
    """Everybody knows which block draws: a liar could go for that one, and come back."""
    world = audited(share=share)
    leaver = world.state.members[0].peer
    gone = world.say(leaver, Withdraw(world.state.epoch, "", world.clock_ms))
    world.decide(Release(leaver, gone.message, gone.signature))
    first = RoundIndex(WINDOW)
    world.run_until(Phase.TRAIN, rounds=2 * WINDOW + 1)
    audit = find_audit(world.state, leaver, first)
    assert audit is not None
    assert hear(world, audit, list_judges(world.state, audit))
    account = world.state.find_account(leaver)
    assert account is not None
    assert account.failed_round is not None


@pytest.mark.parametrize("window", [3, 16, 40])
def test_audits_take_the_share_that_the_run_gives_them(window: int) -> None:
    world = audited(share=0.06, window=window)
    repeated, longest, draws = 0, 0, 5 * DRAWS
    for number in range(draws):
        seed = BlobHash(hash_bytes(b"%d" % number))
        drawn = draw_audits(replace(world.state, seed=seed, audits=())).audits
        repeated += sum(one.rounds for one in drawn)
        longest += sum(one.rounds == window for one in drawn)
    share = repeated / (draws * len(world.state.members) * window)
    assert 0.05 < share < 0.065
    assert longest > 0, "there is a round in which it would be safe to lie"


@pytest.mark.parametrize("peers", [3, 16])
def test_the_run_waits_no_longer_than_that_for_its_busiest_auditors(peers: int) -> None:
    world = audited(peers, share=0.06, window=16)
    waited, pairs = 0, Counter[tuple[PeerId, PeerId]]()
    for number in range(DRAWS):
        seed = BlobHash(hash_bytes(b"%d" % number))
        drawn = draw_audits(replace(world.state, seed=seed, audits=())).audits
        loads = Counter(one.auditor for one in drawn for _ in range(one.rounds))
        waited += max(loads.values(), default=0)
        pairs.update((one.peer, one.auditor) for one in drawn)
    assert waited / (DRAWS * 16) < 0.065
    assert len(pairs) == peers * (peers - 1)
    assert max(pairs.values()) < 3 * min(pairs.values()), "friends could count on each other"


def test_no_share_no_audits() -> None:
    assert audited(share=0.0).state.audits == ()


def test_a_first_failure_costs_the_points_and_a_second_the_place() -> None:
    world = audited()
    liar = world.state.members[0].peer
    convict(world, liar)
    account = world.state.find_account(liar)
    assert account is not None
    assert (account.epoch_points, account.is_banned) == (0, False)
    assert account.failed_round == world.state.next_round
    totals = total_points(world.state)
    assert totals["forfeited"] > 0
    assert totals["issued"] == totals["pending"] + totals["settled"] + totals["forfeited"]
    assert all(one.peer != liar for one in world.state.audits), "what was begun by then is forgiven"
    convict(world, liar)
    account = world.state.find_account(liar)
    assert account is not None
    assert account.is_banned


@pytest.mark.parametrize("count", range(5, 18))
def test_as_many_as_may_lie_decide_nothing(count: int) -> None:
    """Nor do they when the rest says nothing; and the rest needs none of them."""
    world, most = audited(count), max_faulty(count)
    audit = audit_of(world)
    judges = others(world, audit)
    assert len(judges) == count - 2
    assert not hear(world, audit, [audit.auditor, *judges[: most - 1]]), "an honest trainer"
    assert not hear(world, audit, [audit.auditor], judges[: most - 1]), "a liar, and its friends"
    assert hear(world, audit, [audit.auditor, *judges[most - 1 :]], judges[: most - 1])
    framed = audit_of(world)
    judges = others(world, framed)
    assert hear(world, framed, [framed.auditor, *judges[: most - 1]], judges[most - 1 :])
    account = world.state.find_account(framed.auditor)
    assert account is not None
    assert account.false_accusations == 1


def test_who_accuses_falsely_twice_audits_no_more() -> None:
    world = audited()
    accuser = world.state.members[0].peer
    for count in range(MAX_FALSE_ACCUSATIONS):
        while accuser not in {one.auditor for one in world.state.audits}:
            world.run_until(Phase.TRAIN, rounds=world.state.closed_count + 1)
        audit = next(one for one in world.state.audits if one.auditor == accuser)
        assert hear(world, audit, [accuser], others(world, audit))
        account = world.state.find_account(accuser)
        assert account is not None
        assert account.false_accusations == count + 1
    for number in range(50):
        state = replace(world.state, seed=BlobHash(hash_bytes(b"%d" % number)), audits=())
        assert accuser not in {one.auditor for one in draw_audits(state).audits}


def searched(peers: int = 5) -> World:
    """A run in which hardly anybody is drawn, so that searches alone find anyone."""
    world = audited(peers, share=0.001)
    assert world.state.audits == ()
    return world


def find(world: World, peer: PeerId) -> Audit:
    """What the newest search comes to that may find this peer."""
    while peer == world.state.searches[-1].auditor:
        world.run_until(Phase.TRAIN, rounds=world.state.closed_count + WINDOW)
    audit = find_audit(world.state, peer, world.state.searches[-1].first_round)
    assert audit is not None
    return audit


def test_whom_a_search_finds_is_judged_like_anybody() -> None:
    world = searched()
    liar = world.state.members[0].peer
    for is_banned in (False, True):
        audit = find(world, liar)
        assert hear(world, audit, list_judges(world.state, audit))
        account = world.state.find_account(liar)
        assert account is not None
        assert account.is_banned is is_banned
        if is_banned:
            break
        for search in world.state.searches:
            assert find_audit(world.state, liar, search.first_round) is None, "that is forgiven"
        world.run_until(Phase.TRAIN, rounds=world.state.next_round + 2 * WINDOW)


def test_whoever_searches_accuses_one_trainer_and_answers_for_it() -> None:
    world = searched()
    search = world.state.searches[-1]
    first, second, *_ = sorted(list_suspects(world.state, search))
    mempool = Mempool(world.state)
    assert mempool.find_accused(search) is None
    for peer, is_taken in ((first, True), (second, False)):
        accusation = Verdict(peer, search.first_round, is_failed=True)
        assert mempool.take(world.envelope(search.auditor, accusation)) is is_taken
    assert mempool.find_accused(search) == first
    audit = find(world, first)
    assert hear(world, audit, [audit.auditor], others(world, audit))
    account = world.state.find_account(audit.auditor)
    assert account is not None
    assert account.false_accusations == 1
    assert search not in world.state.searches


def test_who_is_cleared_without_being_accused_accuses_nobody() -> None:
    world = audited()
    audit = audit_of(world)
    assert not hear(world, audit, [], others(world, audit))
    assert not hear(world, audit, [], [audit.auditor, *others(world, audit)])


def test_four_peers_hear_an_accusation_and_are_too_few_to_convict() -> None:
    world = audited(4)
    audit = audit_of(world)
    everyone = [one.peer for one in world.state.members if one.peer != audit.peer]
    assert not hear(world, audit, everyone)
    assert Mempool(world.state).take(world.envelope(audit.auditor, verdict(audit)))
    assert list_judges(world.state, audit) == set(everyone)
    with pytest.raises(Rejected, match="too few can judge"):
        world.decide(judgement(world, audit))


def judgement(world: World, audit: Audit, *, is_failed: bool = True) -> Judge:
    """Everybody's word against a trainer, or for it."""
    said = verdict(audit, is_failed=is_failed)
    judges = (PeerSignature(one, world.say(one, said).signature) for one in others(world, audit))
    accusation = world.say(audit.auditor, verdict(audit)).signature
    return Judge(audit.peer, audit.first_round, accusation, is_failed, tuple(judges))


def with_judge(command: Judge, peer: PeerId) -> Judge:
    judges = (*command.judges, PeerSignature(peer, command.accusation))
    return replace(command, judges=tuple(sorted(judges, key=lambda one: one.peer)))


def test_what_proves_nothing_is_refused_with_the_reason() -> None:
    world = audited()
    audit = audit_of(world)
    good = judgement(world, audit)
    opened = RoundIndex(world.state.closed_count)
    with pytest.raises(Rejected, match="was not drawn to be audited"):
        world.decide(replace(good, first_round=opened))
    with pytest.raises(Rejected, match="1 of 2 verdicts beside the accusation"):
        world.decide(replace(good, judges=good.judges[:1]))
    with pytest.raises(Rejected, match="rising order"):
        world.decide(replace(good, judges=good.judges[::-1]))
    with pytest.raises(Rejected, match="did not sign this Verdict"):
        world.decide(replace(good, is_failed=False))
    with pytest.raises(Rejected, match="accuses, and cannot judge"):
        world.decide(with_judge(good, audit.auditor))
    with pytest.raises(Rejected, match="does not judge"):
        world.decide(with_judge(good, identity(40).peer_id))
    world.decide(good)
    with pytest.raises(Rejected, match="was not drawn to be audited, or is settled"):
        world.decide(good)


def test_a_verdict_of_another_founding_proves_nothing() -> None:
    world, other = audited(), audited()
    other.state = replace(other.state, genesis=world.state.block_hash)
    with pytest.raises(Rejected, match="did not sign this Verdict"):
        world.decide(judgement(other, audit_of(world)))


def test_only_what_a_block_may_need_is_kept() -> None:
    world = audited()
    mempool, audit = Mempool(world.state), audit_of(world)
    judge, *rest = others(world, audit)

    def take(peer: PeerId, about: Verdict) -> bool:
        return mempool.take(world.envelope(peer, about))

    assert not take(judge, replace(verdict(audit), first_round=world.state.next_round))
    assert not take(audit.peer, verdict(audit, is_failed=False))
    assert not take(identity(40).peer_id, verdict(audit))
    assert take(judge, verdict(audit))
    assert not take(judge, verdict(audit)), "it was said"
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
        committee={"audit_fraction": 1.0},
        optimizer={"reset_interval_rounds": 1},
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
def test_liars_who_are_the_quorum_of_a_tier_convict_nobody(
    voters: int, holders: int, judges: int
) -> None:
    """All who may lie can hold the same tier as an honest trainer, of which there are few."""
    joins = [make_join(tier=0 if index < holders else 1) for index in range(voters)]
    members = (new_member(identity(index).peer_id, join) for index, join in enumerate(joins))
    state = replace(World.start(make_config()).state, members=tuple(members))
    peer, auditor = identity(0).peer_id, identity(1).peer_id
    audit = Audit(peer, auditor, RoundIndex(0), 1, state.seed)
    assert (len(list_judges(state, audit)) if has_jury(state, audit) else 0) == judges


def test_a_block_that_settles_what_it_draws_is_read_like_any_other() -> None:
    """A lying proposer knows what its block will draw, and may have verdicts ready."""
    world = audited()
    world.run_until(Phase.TRAIN, rounds=2 * WINDOW)
    while not (closing := due_commands(world.state, world.heard(), world.clock_ms)):
        world.wait(0.5)
    before = world.state
    drawn = replace(world, state=apply(before, world.propose(closing)))
    audit = audit_of(drawn)
    assert audit not in before.audits
    after = world.decide(*closing, judgement(drawn, audit))
    assert audit not in after.audits
    assert list(find_misconduct(before, after, world.blocks[-1])) == []
