"""Coming and going: asking to join, being ready, vouching for an epoch's end, leaving."""

from __future__ import annotations

from dataclasses import replace

from psyche_p2p.coordinator import UNHELD, recount_statement
from psyche_p2p.coordinator.state.rules import JOIN_AHEAD_MS
from psyche_p2p.errors import Rejected
from psyche_p2p.events import JoinRefused
from psyche_p2p.ids import BlockHash, EpochIndex, Height, PeerId, Tier, View, short_id
from psyche_p2p.member.effects import RecountParameters, Report, Send, Stop
from psyche_p2p.member.inputs import LeaveRequested, ParametersRecounted
from psyche_p2p.member.member import REPEAT_MS
from psyche_p2p.member.membership import ASK_AGAIN_MS, RECOUNT_AFTER_MS
from psyche_p2p.wire import Attestation, Join, Phase, Vote, VoteStep
from psyche_p2p.wire.commands import EjectForVotes, Release
from psyche_p2p.wire.messages import Recount, WarmupDone, Withdraw
from tests.coordinator.world import World, admit, identity, make_config, make_join, param_roots
from tests.member.follower import Follower, in_training, of_kind, repeated, said

CONFIG = make_config()
TIERS = {1: 0, 2: 0, 3: 0, 4: 0}
ME, NEWCOMER = identity(1).peer_id, identity(30)


def training(me: PeerId = ME) -> Follower:
    return Follower(in_training(CONFIG, TIERS), CONFIG, me)


def founding() -> Follower:
    """A founder of a run whose first epoch has not begun."""
    world = World.start(CONFIG, {who: make_join(tier=tier) for who, tier in TIERS.items()})
    return Follower(world, CONFIG, ME)


def release(world: World, peer: PeerId, nonce: int) -> Release:
    signed = world.say(peer, Withdraw(world.state.epoch, "", nonce))
    return Release(peer, signed.message, signed.signature)


# Joining


def test_whoever_is_no_member_asks_until_a_block_has_its_join() -> None:
    """Rounds close faster than anything is repeated, and a first join may reach nobody."""
    newcomer = training(NEWCOMER.peer_id)
    (first,) = said(Join, newcomer.start())
    for _ in range(2):  # a round later it still waits
        assert said(Join, newcomer.follow()) == []
    (again,) = said(Join, newcomer.wait(ASK_AGAIN_MS))
    assert again.nonce > first.nonce
    newcomer.follow(admit(NEWCOMER, again, newcomer.world.run_id))
    assert of_kind(Send, newcomer.wait(2 * ASK_AGAIN_MS)) == []


def test_everyone_who_hears_a_join_that_is_refused_tells_why_and_so_does_its_author() -> None:
    config = make_config(members={"denylist": [NEWCOMER.peer_id]})
    world = in_training(config, TIERS)
    reason = f"{short_id(NEWCOMER.peer_id)} is blocked (members.denylist)"
    refused = [Report(JoinRefused(NEWCOMER.peer_id, reason))]
    asker = Follower(world, config, NEWCOMER.peer_id)
    assert of_kind(Report, asker.start()) == refused
    member = Follower(world, config, ME)
    member.start()
    nonces = (world.clock_ms, world.clock_ms + 1)
    joins = [world.say(NEWCOMER.peer_id, make_join(nonce=nonce)) for nonce in nonces]
    assert [of_kind(Report, member.hear(join)) for join in joins] == [refused, []], "said once"
    known = world.say(identity(2).peer_id, make_join(nonce=0))
    assert of_kind(Report, member.hear(known)) == [], "the log has it"


def test_a_join_that_was_taken_back_is_followed_by_a_newer_one() -> None:
    member = training()
    world, beyond = member.world, member.world.clock_ms + JOIN_AHEAD_MS // 2
    assert said(Join, member.start()) == []
    for nonce in (beyond, beyond + 2):
        (join,) = said(Join, member.follow(release(world, ME, nonce)))
        assert join.nonce == nonce + 1
        member.follow(admit(world.people[ME], join, world.run_id))


def test_who_was_ejected_stops_with_the_reason() -> None:
    member = training()
    member.start()
    world, height = member.world, Height(member.world.state.height)
    first, second = (
        world.say(ME, Vote(height, View(0), VoteStep.PREVOTE, BlockHash(block * 32)))
        for block in (b"a", b"b")
    )
    proof = EjectForVotes(ME, first.message, first.signature, second.message, second.signature)
    effects = member.follow(proof)
    (stop,) = of_kind(Stop, effects)
    assert isinstance(stop.error, Rejected)
    assert "has been ejected" in str(stop.error)
    assert said(Join, effects) == []


# An epoch's beginning and end


def test_an_entrant_is_ready_once_it_has_the_runs_parameters() -> None:
    member = founding()
    member.start(is_loaded=False)
    assert said(WarmupDone, member.follow_until(Phase.WARMUP)) == []
    assert said(WarmupDone, member.have(0, param_roots(7))) == [], "another run's"
    state = member.world.state
    assert said(WarmupDone, member.catch_up()) == [
        WarmupDone(state.epoch, state.param_round, state.param_root)
    ]
    later = [*member.catch_up(), *member.wait(2 * REPEAT_MS)]
    assert said(WarmupDone, later) == []
    assert repeated(WarmupDone, later)


def test_a_latecomer_that_was_not_heard_says_again_that_it_is_ready() -> None:
    """Where rounds are short nothing is repeated, and it would idle until the epoch ends."""
    latecomer = training(NEWCOMER.peer_id)
    latecomer.start()
    world = latecomer.world
    world.dead.add(NEWCOMER.peer_id)
    join = make_join(nonce=world.clock_ms)
    counts = [len(said(WarmupDone, latecomer.follow(admit(NEWCOMER, join, world.run_id))))]
    for _ in range(ASK_AGAIN_MS // 1000):
        effects = [*latecomer.catch_up(), *latecomer.wait(1000), *latecomer.follow()]
        counts.append(len(said(WarmupDone, effects)))
    assert counts == [1, *[0] * (len(counts) - 2), 1]


def test_who_kept_a_tier_that_nobody_vouches_for_any_more_brings_it_back() -> None:
    world = World.start(CONFIG, {who: make_join(tier=tier) for who, tier in TIERS.items()})
    first = param_roots(0)
    world.state = replace(world.state, param_roots=(*first[:2], UNHELD))
    member = Follower(world, CONFIG, ME)
    member.start(is_loaded=False)
    member.follow_until(Phase.WARMUP)
    assert said(WarmupDone, member.have(0, (first[0], *param_roots(7)[1:]))) == []
    assert len(said(WarmupDone, member.have(0, first))) == 1


def test_who_closes_the_epoch_vouches_for_its_last_parameters() -> None:
    member = training()
    member.start()
    effects = member.follow_until(Phase.COOLDOWN)
    assert said(Attestation, effects) == [], "it has not applied the last round yet"
    (final,) = said(Attestation, member.catch_up())
    state = member.world.state
    assert (final.param_round, final.param_roots) == (state.closed_count, member.world.roots_of(ME))
    later = [*member.catch_up(), *member.wait(2 * REPEAT_MS)]
    assert said(Attestation, later) == []
    assert repeated(Attestation, later)


def test_parameters_on_which_an_epoch_hangs_are_recounted_and_the_result_is_said() -> None:
    member = training()
    member.start()
    member.follow_until(Phase.COOLDOWN)
    state, rules = member.world.state, member.world.state.rules
    assert of_kind(RecountParameters, member.wait(rules.cooldown_ms + RECOUNT_AFTER_MS - 1)) == []
    (asked, *_) = of_kind(RecountParameters, member.wait(2 * REPEAT_MS))
    assert asked == RecountParameters(state.epoch, Tier(0), state.closed_count)
    found = param_roots(state.closed_count)
    (recount,) = said(Recount, member.tell(ParametersRecounted(state.epoch, found)))
    assert recount == recount_statement(state, found)
    later = member.wait(2 * RECOUNT_AFTER_MS)
    assert repeated(Recount, later)
    assert of_kind(RecountParameters, later) == [], "it has been done"
    stale = ParametersRecounted(EpochIndex(state.epoch - 1), found)
    assert said(Recount, member.tell(stale)) == []


# Leaving


def test_who_leaves_says_so_and_its_word_is_newer_than_its_last_join() -> None:
    member = training()
    world = member.world
    member.start()
    join = make_join(nonce=world.clock_ms + JOIN_AHEAD_MS // 2)
    member.follow(admit(world.people[ME], join, world.run_id))
    (withdraw,) = said(Withdraw, member.tell(LeaveRequested("told to stop")))
    assert withdraw == Withdraw(world.state.epoch, "told to stop", join.nonce + 1)
    signed = world.say(ME, withdraw)
    effects = member.follow(Release(ME, signed.message, signed.signature))
    assert not any(one.peer == ME for one in world.state.active_members)
    assert said(Join, [*effects, *member.wait(2 * ASK_AGAIN_MS)]) == [], "it does not come back"


def test_whom_nobody_counts_on_leaves_without_a_word() -> None:
    newcomer = training(NEWCOMER.peer_id)
    newcomer.start()
    assert of_kind(Send, newcomer.tell(LeaveRequested("told to stop"))) == []
    assert said(Join, newcomer.wait(2 * ASK_AGAIN_MS)) == []
