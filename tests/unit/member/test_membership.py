"""A member's lifecycle: joining, warmup, final attestation, recount and withdrawal."""

from dataclasses import replace

import pytest

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.events import JoinRefused
from psyche_p2p.common.ids import BlockHash, EpochIndex, Height, PeerId, Tier, View, short_id
from psyche_p2p.coordinator import UNHELD, recount_statement
from psyche_p2p.coordinator.state.rules import JOIN_AHEAD_MS
from psyche_p2p.member.effects import RecountParameters, Report, Send, Stop
from psyche_p2p.member.inputs import LeaveRequested, ParametersRecounted, Speed
from psyche_p2p.member.member import REPEAT_MS
from psyche_p2p.member.membership import ASK_AGAIN_MS, RECOUNT_AFTER_MS
from psyche_p2p.wire import Attestation, Join, Phase, Vote, VoteStep
from psyche_p2p.wire.commands import EjectForVotes, Release
from psyche_p2p.wire.messages import Recount, WarmupDone, Withdraw
from tests.support.coordinator.world import (
    World,
    admit,
    identity,
    make_config,
    make_join,
    make_listed_config,
    param_roots,
)
from tests.support.member.follower import Follower, in_training, of_kind, published, repeated

CONFIG = make_listed_config(committee={"audit_fraction": 0.0})  # audits would hold up the end
TIERS = {1: 0, 2: 0, 3: 0, 4: 0}
ME, NEWCOMER = identity(1).peer_id, identity(30)


def training(me: PeerId = ME) -> Follower:
    return Follower(in_training(CONFIG, TIERS), CONFIG, me)


def founder() -> Follower:
    """A founder of a run whose first epoch has not begun."""
    world = World.start(CONFIG, {index: make_join(tier=tier) for index, tier in TIERS.items()})
    return Follower(world, CONFIG, ME)


def release(world: World, peer: PeerId, nonce: int) -> Release:
    signed = world.sign(peer, Withdraw(world.state.epoch, "", nonce))
    return Release(peer, signed.message, signed.signature)


# Joining


def test_non_member_repeats_its_join_until_a_block_has_it() -> None:
    """Rounds close faster than statements are retransmitted, and a first join may be lost."""
    applicant = training(NEWCOMER.peer_id)
    (first,) = published(Join, applicant.start())
    for _ in range(2):  # a round later it still waits
        assert published(Join, applicant.follow()) == []
    (again,) = published(Join, applicant.wait(ASK_AGAIN_MS))
    assert again.nonce > first.nonce
    applicant.follow(admit(NEWCOMER, again, applicant.world.run_id))
    assert of_kind(Send, applicant.wait(2 * ASK_AGAIN_MS)) == []


def test_refused_join_is_reported_by_its_author_and_its_receivers() -> None:
    config = make_config(members={"denylist": [NEWCOMER.peer_id]})
    world = in_training(config, TIERS)
    reason = f"{short_id(NEWCOMER.peer_id)} is blocked (members.denylist)"
    refused = [Report(JoinRefused(NEWCOMER.peer_id, reason))]
    asker = Follower(world, config, NEWCOMER.peer_id)
    assert of_kind(Report, asker.start()) == refused
    member = Follower(world, config, ME)
    member.start()
    nonces = (world.clock_ms, world.clock_ms + 1)
    joins = [world.sign(NEWCOMER.peer_id, make_join(nonce=nonce)) for nonce in nonces]
    assert [of_kind(Report, member.receive(join)) for join in joins] == [refused, []], (
        "reported once"
    )
    known = world.sign(identity(2).peer_id, make_join(nonce=0))
    assert of_kind(Report, member.receive(known)) == [], "the log has it"


def test_a_join_that_was_taken_back_is_followed_by_a_newer_one() -> None:
    member = training()
    world, beyond = member.world, member.world.clock_ms + JOIN_AHEAD_MS // 2
    assert published(Join, member.start()) == []
    for nonce in (beyond, beyond + 2):
        (join,) = published(Join, member.follow(release(world, ME, nonce)))
        assert join.nonce == nonce + 1
        member.follow(admit(world.people[ME], join, world.run_id))


def test_ejected_member_stops_with_the_reason() -> None:
    member = training()
    member.start()
    world, height = member.world, Height(member.world.state.height)
    first, second = (
        world.sign(ME, Vote(height, View(0), VoteStep.PREVOTE, BlockHash(block * 32)))
        for block in (b"a", b"b")
    )
    proof = EjectForVotes(ME, first.message, first.signature, second.message, second.signature)
    effects = member.follow(proof)
    (stop,) = of_kind(Stop, effects)
    assert isinstance(stop.error, Rejected)
    assert "has been ejected" in str(stop.error)
    assert published(Join, effects) == []


# An epoch's beginning and end


def test_an_entrant_is_ready_once_it_has_the_runs_parameters() -> None:
    member = founder()
    member.start(is_loaded=False)
    assert published(WarmupDone, member.follow_until(Phase.WARMUP)) == []
    assert published(WarmupDone, member.have(0, param_roots(7))) == [], "another run's"
    state = member.world.state
    assert published(WarmupDone, member.catch_up()) == [
        WarmupDone(state.epoch, state.param_round, state.param_root)
    ]
    later = [*member.catch_up(), *member.wait(2 * REPEAT_MS)]
    assert published(WarmupDone, later) == []
    assert repeated(WarmupDone, later)


@pytest.mark.slow
def test_mid_epoch_joiner_repeats_a_lost_ready_statement() -> None:
    """Short rounds trigger no retransmission, so it would idle until the epoch ends."""
    joiner = training(NEWCOMER.peer_id)
    joiner.start()
    world = joiner.world
    world.dead.add(NEWCOMER.peer_id)
    join = make_join(nonce=world.clock_ms)
    counts = [len(published(WarmupDone, joiner.follow(admit(NEWCOMER, join, world.run_id))))]
    for _ in range(ASK_AGAIN_MS // 1000):
        effects = [*joiner.catch_up(), *joiner.wait(1000), *joiner.follow()]
        counts.append(len(published(WarmupDone, effects)))
    assert counts == [1, *[0] * (len(counts) - 2), 1]


@pytest.mark.slow
def test_joiner_that_lacks_the_last_round_is_ready_only_once_it_has_kept_up_for_one() -> None:
    """It would get a slot that it cannot begin. But in very short rounds it always lacks one."""
    joiner = training(NEWCOMER.peer_id)
    joiner.start(is_loaded=False)
    world = joiner.world
    world.dead.add(NEWCOMER.peer_id)
    joiner.follow(admit(NEWCOMER, make_join(nonce=world.clock_ms), world.run_id))
    counts = []
    for _ in range(2):
        joiner.follow()
        agreed = world.state.param_round
        assert agreed == world.state.closed_count - 1
        counts.append(len(published(WarmupDone, joiner.have(agreed, param_roots(agreed)))))
    assert counts == [0, 1]


def training_by_speed() -> Follower:
    config = make_listed_config(rounds={"equal_batches": False})
    return Follower(in_training(config, TIERS), config, ME)


def test_speed_is_not_restated_where_batches_are_equal() -> None:
    member = training()
    member.start()
    assert published(Join, member.handle(Speed(1000, 700))) == []


def test_changed_step_cost_is_restated_once() -> None:
    member = training_by_speed()
    member.start()
    (restated,) = published(Join, member.handle(Speed(1000, 700)))
    member.follow(admit(identity(1), restated, member.world.run_id))
    me = member.world.state.find_member(ME)
    assert me is not None
    assert me.join.capabilities.step_ms == 700
    assert published(Join, [*member.wait(ASK_AGAIN_MS), *member.follow()]) == []


def test_noise_and_what_commitments_carry_are_not_restated() -> None:
    member = training_by_speed()
    member.start()
    assert published(Join, member.handle(Speed(5000, 15))) == []


def test_step_that_costs_as_much_as_a_gpus_sample_is_restated() -> None:
    member = training_by_speed()
    member.start()
    assert len(published(Join, member.handle(Speed(1000, 80)))) == 1


@pytest.mark.slow
def test_idle_trainer_that_has_recovered_gets_samples_again() -> None:
    """Its benchmark may give exactly the speed of its first join."""
    config = make_listed_config(run={"total_rounds": 100}, rounds={"equal_batches": False})
    world = in_training(config, TIERS)
    world.speeds[ME] = 1
    member = Follower(world, config, ME)
    member.start()
    while ME in {slot.trainer for slot in world.state.open_rounds[-1].slots}:
        member.follow()
    member.follow()  # the last round in which it had a slot
    world.wait(1)
    (restated,) = published(Join, member.handle(Speed(1000, 0)))
    member.follow(admit(identity(1), restated, world.run_id))
    member.follow()
    assert ME in {slot.trainer for slot in world.state.open_rounds[-1].slots}


def test_holder_of_an_unheld_tier_warms_up_with_it() -> None:
    world = World.start(CONFIG, {index: make_join(tier=tier) for index, tier in TIERS.items()})
    first = param_roots(0)
    world.state = replace(world.state, param_roots=(*first[:2], UNHELD))
    member = Follower(world, CONFIG, ME)
    member.start(is_loaded=False)
    member.follow_until(Phase.WARMUP)
    assert published(WarmupDone, member.have(0, (first[0], *param_roots(7)[1:]))) == []
    assert len(published(WarmupDone, member.have(0, first))) == 1


@pytest.mark.slow
def test_closer_attests_the_epochs_final_roots() -> None:
    member = training()
    member.start()
    effects = member.follow_until(Phase.COOLDOWN)
    assert published(Attestation, effects) == [], "it has not applied the last round yet"
    (final,) = published(Attestation, member.catch_up())
    state = member.world.state
    assert (final.param_round, final.param_roots) == (state.closed_count, member.world.roots_of(ME))
    later = [*member.catch_up(), *member.wait(2 * REPEAT_MS)]
    assert published(Attestation, later) == []
    assert repeated(Attestation, later)


@pytest.mark.slow
def test_stalled_cooldown_triggers_a_recount_that_is_published() -> None:
    member = training()
    member.start()
    member.follow_until(Phase.COOLDOWN)
    state, rules = member.world.state, member.world.state.rules
    assert of_kind(RecountParameters, member.wait(rules.cooldown_ms + RECOUNT_AFTER_MS - 1)) == []
    (request, *_) = of_kind(RecountParameters, member.wait(2 * REPEAT_MS))
    assert request == RecountParameters(state.epoch, Tier(0), state.closed_count)
    roots = param_roots(state.closed_count)
    (recount,) = published(
        Recount, member.handle(ParametersRecounted(state.epoch, state.closed_count, roots))
    )
    assert recount == recount_statement(state, roots)
    later = member.wait(2 * RECOUNT_AFTER_MS)
    assert repeated(Recount, later)
    assert of_kind(RecountParameters, later) == [], "it has been done"
    stale = ParametersRecounted(EpochIndex(state.epoch - 1), state.closed_count, roots)
    assert published(Recount, member.handle(stale)) == []


# Leaving


def test_withdrawal_has_a_newer_nonce_than_the_last_join() -> None:
    member = training()
    world = member.world
    member.start()
    join = make_join(nonce=world.clock_ms + JOIN_AHEAD_MS // 2)
    member.follow(admit(world.people[ME], join, world.run_id))
    (withdraw,) = published(Withdraw, member.handle(LeaveRequested("told to stop")))
    assert withdraw == Withdraw(world.state.epoch, "told to stop", join.nonce + 1)
    signed = world.sign(ME, withdraw)
    effects = member.follow(Release(ME, signed.message, signed.signature))
    assert not any(other.peer == ME for other in world.state.active_members)
    assert published(Join, [*effects, *member.wait(2 * ASK_AGAIN_MS)]) == [], (
        "it does not come back"
    )


def test_non_participant_leaves_without_a_withdrawal() -> None:
    applicant = training(NEWCOMER.peer_id)
    applicant.start()
    assert of_kind(Send, applicant.handle(LeaveRequested("told to stop"))) == []
    assert published(Join, applicant.wait(2 * ASK_AGAIN_MS)) == []
