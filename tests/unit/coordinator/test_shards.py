"""Groups, sealed rounds and the settlement of their sums."""

from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any

import pytest

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import EpochIndex, PeerId, RoundIndex
from psyche_p2p.coordinator import decode_command, encode_command
from psyche_p2p.coordinator.mempool import Mempool
from psyche_p2p.coordinator.shards.settlement import make_settle_round
from psyche_p2p.coordinator.state.groups import list_seats
from psyche_p2p.coordinator.state.replicated import decode_state, encode_state
from psyche_p2p.wire import Phase
from psyche_p2p.wire.commands import SettleRound
from psyche_p2p.wire.messages import Dispute, Receipt, Reduction, ShardSum, SumAttestation
from tests.support.coordinator.invited import withdraw
from tests.support.coordinator.shards import CONFIG, SUMS, attest_sums, make_sum, start_sharded
from tests.support.coordinator.world import World, identity, make_config, make_join

QUORUM = 7


def start_sealed(voters: int = 9) -> World:
    world = start_sharded(voters)
    assert world.step()
    return world


def make_settlement(
    world: World, count: int, sums: tuple[ShardSum, ...] = SUMS, faulty: Iterable[PeerId] = ()
) -> SettleRound:
    witnesses = world.state.open_rounds[0].committee[:count]
    return make_settle_round(world.state, attest_sums(world, witnesses, sums, faulty))


@pytest.mark.parametrize(("voters", "sizes"), [(5, []), (7, [3, 3]), (11, [4, 4])])
def test_groups_have_up_to_four_seats(voters: int, sizes: list[int]) -> None:
    config = make_config(committee={"group_size": 0})
    world = World.start(config, voters)
    world.run_until(Phase.TRAIN)
    groups = world.state.open_rounds[0].groups
    assert [len(group.seats) for group in groups] == sizes
    assert len(set(list_seats(groups))) == sum(sizes)
    assert world.step()
    assert world.state.closed_count == (0 if sizes else 1), "one group takes one block"


def test_only_a_weak_uplink_changes_the_seats() -> None:
    join, uplinks = make_join(), [5, 9, 10, 10_000, 0, 0, 0, 0, 0, 0]
    joins = {
        i: replace(join, capabilities=replace(join.capabilities, uplink_mbps=uplink))
        for i, uplink in enumerate(uplinks, 1)
    }
    world = World.start(CONFIG, joins)
    world.run_until(Phase.TRAIN)
    seats = list_seats(world.state.open_rounds[0].groups)
    assert sorted(seats) == sorted(identity(i).peer_id for i in range(3, 11))


def test_a_round_closes_with_the_sums_that_a_quorum_holds() -> None:
    world = start_sealed()
    assert (world.state.closed_count, world.step()) == (0, False)
    assert decode_state(encode_state(world.state), CONFIG) == world.state
    with pytest.raises(Rejected, match="is sealed"):
        world.decide(decode_command(world.blocks[-1].commands[-1]))
    with pytest.raises(Rejected, match="undecided"):
        world.decide(make_settlement(world, QUORUM - 1))
    state = world.decide(make_settlement(world, QUORUM))
    (closed,) = state.closed_rounds
    assert (closed.sums, len(closed.accepted), state.sealed) == (SUMS, 9, None)
    assert state.open_rounds[-1].groups == closed.groups


@pytest.mark.parametrize("is_given_up", [False, True])
def test_a_shard_is_void_at_the_deadline_or_once_a_quorum_gives_it_up(is_given_up: bool) -> None:
    world = start_sealed()
    seats = [group.seats[-1] for group in world.state.open_rounds[0].groups]
    with pytest.raises(Rejected, match="shard 1 is undecided"):
        world.decide(make_settlement(world, 9, SUMS[:1], seats[:1]))
    assert world.state.sealed is not None
    world.clock_ms = world.clock_ms if is_given_up else world.state.sealed.deadline_ms
    giving_up = seats[1:] if is_given_up else []
    state = world.decide(make_settlement(world, QUORUM, SUMS[:1], giving_up))
    assert state.closed_rounds[0].void_shards == (1,)


@pytest.mark.slow
@pytest.mark.parametrize("accusers", [2, 3])
def test_two_strikes_by_more_than_f_witnesses_give_the_seat_to_a_spare(accusers: int) -> None:
    world = start_sharded()
    before = list_seats(world.state.open_rounds[0].groups)
    for _ in range(2):
        assert world.step()
        committee = world.state.open_rounds[0].committee
        accusing = attest_sums(world, committee[:accusers], faulty=before[:1])
        others = attest_sums(world, committee[accusers:])
        world.decide(make_settle_round(world.state, accusing + others))
    after = list_seats(world.state.open_rounds[-1].groups)
    assert (after[1:], before[0] in after) == (before[1:], accusers == 2)


@pytest.mark.slow
def test_departures_do_not_let_fewer_witnesses_give_a_strike() -> None:
    world = start_sharded(10)
    opened = world.state.open_rounds[0]
    seats = list_seats(opened.groups)
    spare = next(peer for peer in opened.committee if peer not in seats)
    assert world.step()
    withdraw(world, world.people[spare])
    present = [peer for peer in opened.committee if peer != spare]
    accusing = attest_sums(world, present[:3], faulty=seats[:1])
    world.decide(make_settle_round(world.state, accusing + attest_sums(world, present[3:])))
    assert not any(member.strikes for member in world.state.members)


def _change_first(command: SettleRound, **changes: Any) -> SettleRound:
    first, *rest = command.witnessings
    return replace(command, witnessings=(replace(first, **changes), *rest))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("damage", "reason"),
    [
        (lambda c: replace(c, round=1), "not waiting"),
        (lambda c: replace(c, epoch=1), "epoch"),
        (lambda c: replace(c, sums=c.sums[::-1]), "sums"),
        (lambda c: replace(c, sums=(SUMS[0], make_sum(1, b"other"))), "did not sign"),
        (lambda c: replace(c, sums=(SUMS[0], make_sum(2))), "other shards"),
        (lambda c: replace(c, sums=tuple(sorted((SUMS[0], make_sum(0, b"x"))))), "other shards"),
        (lambda c: replace(c, witnessings=c.witnessings[:1] * QUORUM), "witnesses"),
        (lambda c: replace(c, witnessings=(replace(c.witnessings[0], witness=9),)), "committee"),
        (lambda c: _change_first(c, held=b"\x07"), "bits"),
        (lambda c: _change_first(c, faulty=b"\0\0"), "seats"),
        (lambda c: _change_first(c, faulty=b"\1"), "did not sign"),
    ],
)
def test_malformed_settlement_is_rejected(
    damage: Callable[[SettleRound], SettleRound], reason: str
) -> None:
    world = start_sealed()
    with pytest.raises(Rejected, match=reason):
        world.decide(damage(make_settlement(world, QUORUM)))


def test_mempool_refuses_malformed_late_and_misplaced_statements() -> None:
    world = start_sealed()
    mempool, groups = Mempool(world.state), world.state.open_rounds[0].groups
    seat, epoch, index = groups[0].seats[0], world.state.epoch, RoundIndex(0)
    (spare,) = {member.peer for member in world.state.members}.difference(list_seats(groups))
    receipt = Receipt(epoch, index, b"\xff\x01", world.state.seed, 5)
    reduction = Reduction(epoch, index, SUMS[0])
    attestation = SumAttestation(epoch, index, SUMS, b"\0", 5)

    def take(message: Any, sender: PeerId = seat) -> bool:
        return mempool.take(world.envelope(sender, message))

    assert not any((take(receipt, spare), take(reduction, spare)))
    assert not take(attestation, identity(99).peer_id)
    for bad in (
        replace(receipt, held=b"\xff\x03"),
        replace(receipt, held=bytes(500)),
        replace(receipt, round=RoundIndex(7)),
        replace(reduction, epoch=EpochIndex(1)),
        replace(reduction, sum=SUMS[1]),
        replace(attestation, sums=SUMS[::-1]),
        replace(attestation, faulty=b""),
        Dispute(epoch, index, 2, 0),
    ):
        assert not take(bad), bad
    assert take(replace(receipt, held=b"\xff", time_ms=4)), "from before the ninth slot was added"
    abstention, dispute = replace(reduction, sum=None), Dispute(epoch, index, 1, 1)
    assert all(map(take, (receipt, abstention, reduction, attestation, dispute)))
    for second in (
        replace(receipt, time_ms=4),
        abstention,
        replace(reduction, sum=make_sum(0, b"other")),
        replace(attestation, sums=()),
        replace(dispute, stripe=3),
    ):
        assert not take(second), second
    mempool.forget_before(world.decide(make_settlement(world, QUORUM)))
    assert not take(replace(receipt, time_ms=6))


@pytest.mark.slow
def test_settlement_of_256_voters_fits_a_block_whatever_witnesses_attest() -> None:
    world = start_sharded(256)
    opened = world.state.open_rounds[0]
    sums = [tuple(make_sum(i, peer.encode()) for i in range(64)) for peer in opened.committee]
    attestations = [
        signed
        for place, peer in enumerate(opened.committee)
        for signed in attest_sums(world, [peer], sums[place if place < 10 else 0])
    ]
    command = make_settle_round(world.state, attestations)
    assert len(command.witnessings) >= 23
    assert len(encode_command(command)) < 32 << 10
