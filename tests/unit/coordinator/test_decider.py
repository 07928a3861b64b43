"""Who decides blocks alone, and what the other voters can and cannot do."""

from dataclasses import replace
from typing import Any

import pytest

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import ParamRoot, PeerId, Tier
from psyche_p2p.coordinator import State, Statements, committee_at, due_commands, due_times_ms
from psyche_p2p.coordinator.audits import is_convicting
from psyche_p2p.coordinator.final_roots import final_attestation, make_close_epoch
from psyche_p2p.coordinator.membership import ban, eject, with_members
from psyche_p2p.coordinator.proposal import make_close_round
from psyche_p2p.coordinator.shards.settlement import make_settle_round
from psyche_p2p.coordinator.state.committee import find_decider, select_committee
from psyche_p2p.coordinator.state.roots import is_settling
from psyche_p2p.wire import Phase
from psyche_p2p.wire.records import MemberStatus
from tests.support.coordinator.audits import make_verdict
from tests.support.coordinator.closing import commitments_of, head, holding, in_training
from tests.support.coordinator.shards import SUMS, attest_sums, make_sum
from tests.support.coordinator.world import World, identity, make_config

FOUNDER = identity(1).peer_id


def list_pair(world: World) -> tuple[PeerId, PeerId]:
    """Return the decider and its partner."""
    first, second = (voter.peer for voter in world.state.voters)
    return (first, second) if find_decider(world.state) == first else (second, first)


def change(state: State, peer: PeerId, **changes: Any) -> State:
    member = state.find_member(peer)
    assert member is not None
    return with_members(state, {peer: replace(member, **changes)})


@pytest.mark.parametrize(("voters", "seats"), [(1, 1), (2, 1), (3, 3), (4, 4)])
def test_only_a_pair_has_a_decider(voters: int, seats: int) -> None:
    assert len(committee_at(in_training(voters).state)) == seats


def test_larger_model_comes_before_the_founder_and_the_founder_before_the_key() -> None:
    world = in_training(2)
    first, second = list_pair(world)
    member = world.state.find_member(second)
    assert member is not None
    assert first == FOUNDER
    state = replace(world.state, rules=replace(world.state.rules, founder=second))
    assert find_decider(state) == second
    assert find_decider(change(state, second, join=replace(member.join, tier=Tier(1)))) == first


def test_decider_that_is_dropped_keeps_its_seat_until_it_is_silent_too() -> None:
    world = in_training(2)
    decider, partner = list_pair(world)
    dropped = change(world.state, decider, status=MemberStatus.DROPPED)
    assert find_decider(dropped) == decider
    assert find_decider(change(dropped, decider, silent_rounds=1)) == partner


@pytest.mark.slow
@pytest.mark.parametrize(
    ("by_decider", "by_partner", "accepted"), [(2, 2, 2), (2, 1, 1), (2, 0, 2), (0, 2, 0)]
)
def test_update_needs_the_decider_and_a_partner_that_holds_any(
    by_decider: int, by_partner: int, accepted: int
) -> None:
    world = in_training(2)
    commitments, counts = commitments_of(world), (by_decider, by_partner)
    held = zip(list_pair(world), counts, strict=True)
    attestations = tuple(holding(world, peer, commitments[:count]) for peer, count in held)
    statements = replace(world.statements(), attestations=attestations)
    world.wait(world.state.rules.max_round_ms / 1000)
    state = world.decide(make_close_round(world.state, head(world), statements))
    assert len(state.closed_rounds[-1].accepted) == accepted


@pytest.mark.slow
def test_decider_ends_an_epoch_alone_after_a_while_unless_its_root_is_disputed() -> None:
    world = World.start(make_config(), 2)
    world.run_until(Phase.COOLDOWN)
    decider, partner = list_pair(world)
    state, roots = world.state, world.roots_of(decider)
    late = replace(state, time_ms=state.time_ms + 3_600_000)
    own = world.sign(decider, final_attestation(state, roots))
    other = world.sign(partner, final_attestation(state, (*roots[:-1], ParamRoot(b"x" * 32))))
    assert make_close_epoch(state, [own], []) is None
    assert make_close_epoch(late, [own], []) is not None
    assert make_close_epoch(late, [other], []) is None
    assert make_close_epoch(late, [own, other], []) is None


@pytest.mark.slow
@pytest.mark.parametrize("owner_decides", [False, True])
def test_epoch_begins_without_a_voter_that_died_before_it(owner_decides: bool) -> None:
    sections: dict[str, Any] = {"run": {"total_rounds": 1000}, "rounds": {"epoch_s": 70.0}}
    world = World.start(
        make_config(
            committee={"owner_decides": owner_decides},
            **sections,
        ),
        2,
    )
    world.run_until(Phase.TRAIN)
    world.wait(70)
    world.run_until(Phase.WARMUP)
    alive = list_pair(world)[0]
    world.dead = {voter.peer for voter in world.state.voters} - {alive}
    world.wait(world.state.rules.warmup_ms / 1000)
    world.run_until(Phase.TRAIN, limit=20)
    assert [member.peer for member in world.state.active_members] == [alive]


def start_deciding(voters: int, **committee: int) -> World:
    members = {"allowlist": [identity(index + 1).peer_id for index in range(voters)]}
    return in_training(voters, members=members, committee={"owner_decides": True, **committee})


@pytest.mark.parametrize("voters", [2, 3, 8])
def test_deciding_owner_signs_alone_and_witnesses_every_round(voters: int) -> None:
    world = start_deciding(voters, group_size=4)
    assert committee_at(world.state) == (FOUNDER,)
    assert bool(head(world).groups) == (voters == 8)
    sampling = replace(world.state.rules, seats=2)
    for seed in range(8):
        assert FOUNDER in select_committee(sampling, world.state.voters, bytes([seed]))


def test_no_number_of_voters_replaces_the_deciding_owner_for_a_root_or_a_conviction() -> None:
    world = start_deciding(8)
    everyone = frozenset(voter.peer for voter in world.state.voters)
    others = everyone - {FOUNDER}
    assert is_settling(world.state, everyone, everyone)
    assert not is_settling(world.state, others, everyone)
    verdict = make_verdict(identity(8).peer_id, 0, 0, is_failed=True)
    assert is_convicting(world.state, verdict, everyone)
    assert not is_convicting(world.state, verdict, others)

    world.wait(world.state.rules.epoch_ms / 1000)
    world.run_until(Phase.COOLDOWN)
    world.is_recounting = True
    assert make_close_epoch(world.state, (), world.statements().recounts) is not None
    world.dead = {FOUNDER}
    assert make_close_epoch(world.state, (), world.statements().recounts) is None


def test_deciding_owner_settles_its_own_sums_and_waits_only_for_witnesses_that_answer() -> None:
    world = start_deciding(8, group_size=4)
    assert world.step()
    others = frozenset(head(world).committee) - {FOUNDER}
    false_sums = attest_sums(world, others, (make_sum(0, b"false"), make_sum(1, b"false")))
    with pytest.raises(Rejected, match="undecided"):
        world.decide(make_settle_round(world.state, false_sums))

    own = Statements(sum_attestations=tuple(attest_sums(world, [FOUNDER])))
    assert not due_commands(world.state, own, world.clock_ms)
    assert due_commands(world.state, own, due_times_ms(world.state)[0])
    world.decide(*due_commands(world.state, replace(own, gone=others), world.clock_ms))
    assert world.state.closed_rounds[0].sums == SUMS


def test_deciding_owner_is_never_removed() -> None:
    world = start_deciding(3)
    for remove in (eject, ban):
        with pytest.raises(Rejected, match="decides every block"):
            remove(world.state, FOUNDER)
    for _ in range(world.state.rules.max_missed_rounds):
        others = [signed for signed in commitments_of(world) if signed.sender != FOUNDER]
        attestations = tuple(holding(world, peer, others) for peer in head(world).committee)
        statements = replace(world.statements(), attestations=attestations)
        world.wait(world.state.rules.max_round_ms / 1000)
        world.decide(make_close_round(world.state, head(world), statements))
    (owner,) = (member for member in world.state.active_members if member.peer == FOUNDER)
    assert owner.missed_rounds >= world.state.rules.max_missed_rounds


def test_no_quorum_delivers_an_update_that_the_deciding_owner_lacks() -> None:
    world = start_deciding(4)
    commitments = commitments_of(world)
    attestations = tuple(
        holding(world, peer, commitments[:2] if peer == FOUNDER else commitments)
        for peer in head(world).committee
    )
    statements = replace(world.statements(), attestations=attestations)
    world.wait(world.state.rules.max_round_ms / 1000)
    state = world.decide(make_close_round(world.state, head(world), statements))
    assert len(state.closed_rounds[-1].accepted) == 2


@pytest.mark.slow
def test_epochs_end_drops_only_the_voters_that_a_deciding_owner_awaited_in_vain() -> None:
    world = start_deciding(4)
    world.wait(world.state.rules.epoch_ms / 1000)
    world.run_until(Phase.COOLDOWN)
    world.dead = {identity(3).peer_id, identity(4).peer_id}
    world.wait(world.state.patience_ms / 1000)
    world.run_until(Phase.WARMUP)
    assert {entrant.peer for entrant in world.state.entrants} == {FOUNDER, identity(2).peer_id}


def test_dropped_voter_that_is_back_stands_in_for_one_that_sleeps_in_the_warm_up() -> None:
    world = in_training(3)
    world.wait(world.state.rules.epoch_ms / 1000)
    world.run_until(Phase.WARMUP)
    world.state = change(world.state, identity(2).peer_id, status=MemberStatus.DROPPED)
    world.dead = {identity(3).peer_id}
    world.wait(world.state.rules.warmup_ms / 1000)
    world.step()
    assert world.state.phase is Phase.TRAIN
