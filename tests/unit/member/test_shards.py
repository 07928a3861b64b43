"""A witness without a seat: which pieces and sums it believes, and when it steps in."""

from collections import Counter
from dataclasses import replace

import pytest

from psyche_p2p.common.ids import PeerId, RoundIndex
from psyche_p2p.config import RunConfig
from psyche_p2p.config.load import with_changes
from psyche_p2p.coordinator import due_commands
from psyche_p2p.coordinator.state.groups import list_seats
from psyche_p2p.member.effects import CheckSums, Effect, FetchPiece, FetchSum, ReduceShard
from psyche_p2p.member.inputs import CallFailed, PieceFetched, ShardReduced, SumFetched, SumsChecked
from psyche_p2p.wire import Attestation, Join
from psyche_p2p.wire.commands import Release
from psyche_p2p.wire.messages import Dispute, Receipt, Reduction, ShardSum, SumAttestation, Withdraw
from tests.support.coordinator.closing import with_usual_round
from tests.support.coordinator.shards import (
    CONFIG,
    SUMS,
    attest_sums,
    hash_received,
    make_sum,
    start_sharded,
)
from tests.support.coordinator.world import identity, make_commitment, make_join
from tests.support.member.follower import Follower, of_kind, published

ROUND, TRUE, FALSE = RoundIndex(0), SUMS[0], make_sum(0, b"false")
PATIENCE_MS = 33_000
"""Half of the longest round, and a poll."""


class Witness(Follower):
    """The spare voter, or a reducer, with a data plane that answers at once."""

    def __init__(
        self,
        seat: int | None = None,
        voters: dict[int, Join] | int = 9,
        config: RunConfig = CONFIG,
        usual_round_ms: int = 0,
    ) -> None:
        world = start_sharded(voters, config)
        world.state = with_usual_round(world.state, usual_round_ms)
        self.opened = world.state.open_rounds[0]
        self.seats = list_seats(self.opened.groups)
        (spare,) = set(self.opened.committee).difference(self.seats)
        super().__init__(world, config, spare if seat is None else self.seats[seat])
        self.effects: list[Effect] = []
        self.has_pieces = True
        self.is_lucky = False
        """True if a spot check draws the stripe in which the false sum is wrong."""
        self.start()

    def serve(self, effects: list[Effect]) -> None:
        self.effects += effects
        for effect in effects:
            match effect:
                case FetchPiece(opened=opened, blob=blob, shard=shard):
                    self.serve(
                        self.handle(PieceFetched(opened.round, blob, shard, self.has_pieces))
                    )
                case FetchSum(sum=wanted):
                    self.serve(self.handle(SumFetched(self.index, wanted, is_held=True)))
                case ReduceShard(shard=shard):
                    self.serve(self.handle(ShardReduced(self.index, shard, SUMS[shard])))
                case CheckSums(shard=shard, sums=sums, stripe=stripe):
                    is_found = len(sums) > 1 or stripe == 6 or self.is_lucky
                    refuted = tuple(s for s in sums if s not in SUMS and is_found)
                    self.serve(self.handle(SumsChecked(self.index, shard, 6, refuted)))

    def hear(self, sender: PeerId, message: object) -> None:
        self.serve(self.receive(self.world.sign(sender, message)))

    def hear_sums(self, *first: ShardSum | None) -> None:
        """Seal the round; the first group's seats sign these, and the second group the truth."""
        self.serve(self.follow())
        signed = [*zip(self.seats, first, strict=False), *((p, SUMS[1]) for p in self.seats[4:])]
        for seat, shard_sum in signed:
            self.hear(seat, Reduction(self.world.state.epoch, ROUND, shard_sum))

    @property
    def index(self) -> RoundIndex:
        return self.world.state.closed_count

    @property
    def attested(self) -> list[tuple[tuple[ShardSum, ...], int]]:
        return [(said.sums, said.faulty[0]) for said in published(SumAttestation, self.effects)]


@pytest.mark.parametrize(
    ("givers", "salt", "is_enough"),
    [((1, 2), b"", True), ((1,), b"", False), ((0, 1), b"", False), ((1, 2), b"twin", False)],
)
def test_piece_needs_two_receipts_of_others_or_the_witness_fetches_it(
    givers: tuple[int, ...], salt: bytes, is_enough: bool
) -> None:
    witness = Witness()
    state, opened, seats = witness.world.state, witness.opened, witness.seats
    place = next(i for i, slot in enumerate(opened.slots) if slot.trainer == seats[0])
    witness.hear(seats[0], make_commitment(state, opened, opened.slots[place]))
    for seat in (*givers, 4, 5):
        seen = make_commitment(state, opened, opened.slots[place], salt if seat < 4 else b"")
        digest = hash_received([seen])
        held = (1 << place).to_bytes(2, "little")
        witness.hear(seats[seat], Receipt(state.epoch, ROUND, held, digest, 1))
    for _ in range(2):
        witness.serve(witness.wait(20_000))
    fetched = [fetch.shard for fetch in of_kind(FetchPiece, witness.effects)]
    assert fetched == ([] if is_enough else [0])
    assert any(attestation.blobs for attestation in published(Attestation, witness.effects))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("signed", "faulty", "reduces", "waits"),
    [
        ((TRUE, TRUE, TRUE, TRUE), 0b0000, False, False),
        ((FALSE, TRUE, TRUE, TRUE), 0b0001, False, False),
        ((replace(TRUE, size_bytes=1 << 60), TRUE, TRUE, TRUE), 0b0001, False, False),
        ((FALSE, FALSE, FALSE, TRUE), 0b0111, True, False),
        ((FALSE, FALSE, FALSE, None), 0b1111, True, True),
        ((FALSE, TRUE, TRUE), 0b1001, True, True),
        ((FALSE, FALSE), 0b1111, True, True),
        ((FALSE,), 0b1111, True, True),
        ((), 0b1111, True, True),
    ],
)
def test_witness_attests_only_the_true_sum(
    signed: tuple[ShardSum | None, ...], faulty: int, reduces: bool, waits: bool
) -> None:
    witness = Witness()
    witness.hear_sums(*signed)
    assert bool(witness.attested) != waits
    witness.serve(witness.wait(PATIENCE_MS))
    assert witness.attested[-1] == (SUMS, faulty)
    assert all(FALSE not in sums for sums, _ in witness.attested)
    assert bool(of_kind(ReduceShard, witness.effects)) == reduces


def lose_seats(*signed: ShardSum) -> Witness:
    """Return a witness of long rounds, for which the first group's other seats are gone."""
    long_rounds = {"rounds.max_round_train_s": 7200.0, "rounds.epoch_s": 14400.0}
    witness = Witness(config=with_changes(CONFIG, long_rounds))
    witness.wait(600_000)
    witness.hear_sums(*signed)
    for seat in witness.seats[len(signed) : 4]:
        witness.handle(CallFailed(seat))
    witness.serve(witness.wait(45_000))
    return witness


@pytest.mark.slow
def test_silenced_reducers_neither_let_a_false_sum_pass_nor_get_a_strike() -> None:
    assert lose_seats(FALSE, FALSE).attested == [(SUMS, 0b0011)]


@pytest.mark.slow
def test_more_than_f_signers_are_believed_without_a_reducer_that_is_gone() -> None:
    witness = lose_seats(TRUE, TRUE, TRUE)
    assert witness.attested == [(SUMS, 0)]
    assert not of_kind(ReduceShard, witness.effects)


def test_reducer_that_has_withdrawn_is_not_waited_for() -> None:
    witness = Witness()
    world = witness.world
    leaver = witness.seats[3]
    digest = hash_received([])
    witness.hear(leaver, Receipt(world.state.epoch, ROUND, bytes(2), digest, 1))
    witness.wait(1)
    signed = world.sign(leaver, Withdraw(world.state.epoch, "", world.clock_ms))
    witness.serve(witness.follow(Release(leaver, signed.message, signed.signature)))
    witness.hear_sums(TRUE, TRUE, TRUE)
    assert [sums for sums, _ in witness.attested] == [SUMS]


@pytest.mark.slow
def test_reducer_that_is_gone_after_a_second_seal_gets_a_strike() -> None:
    witness = lose_seats(TRUE, TRUE, TRUE)
    absent = witness.seats[3]
    world = witness.world
    attested = attest_sums(world, witness.opened.committee)
    statements = replace(world.statements(), sum_attestations=tuple(attested))
    witness.serve(witness.follow(*due_commands(world.state, statements, world.clock_ms)))
    witness.serve(witness.follow())
    state = witness.world.state
    groups = state.open_rounds[0].groups
    for group, shard_sum in zip(groups, SUMS, strict=True):
        for seat in group.seats:
            if seat not in (absent, witness.me):
                witness.hear(seat, Reduction(state.epoch, witness.index, shard_sum))
    assert witness.attested == [(SUMS, 0), (SUMS, 1 << list_seats(groups).index(absent))]


@pytest.mark.slow
def test_witness_computes_a_sum_that_trickles() -> None:
    class Starved(Witness):
        def serve(self, effects: list[Effect]) -> None:
            super().serve([effect for effect in effects if not isinstance(effect, FetchSum)])

    witness = Starved()
    witness.hear_sums(TRUE, TRUE, TRUE, TRUE)
    witness.serve(witness.wait(55_000))
    assert not of_kind(ReduceShard, witness.effects)
    witness.serve(witness.wait(10_000))
    assert witness.attested[-1] == (SUMS, 0)


def test_witness_that_was_down_at_the_seal_faults_false_sums_but_not_silence() -> None:
    witness = Witness()
    witness.world.step()
    witness.world.clock_ms += 1
    Follower.__init__(witness, witness.world, CONFIG, witness.me)
    witness.serve(witness.start())
    witness.hear(witness.seats[1], Reduction(witness.world.state.epoch, ROUND, FALSE))
    witness.serve(witness.wait(PATIENCE_MS))
    assert witness.attested[-1] == (SUMS, 0b0010)


def test_reducer_is_not_faulted_for_a_piece_that_the_witnesses_got_late() -> None:
    witness = Witness()
    witness.has_pieces = False
    witness.hear_sums(FALSE, FALSE, FALSE, None)
    witness.serve(witness.wait(PATIENCE_MS))
    witness.has_pieces = True
    for _ in range(2):
        witness.serve(witness.wait(5000))
    witness.hear(witness.seats[3], Reduction(witness.world.state.epoch, ROUND, TRUE))
    assert witness.attested == [(SUMS[1:], 0), (SUMS, 0b0111)]


def test_dispute_changes_a_belief_only_if_its_stripe_is_wrong() -> None:
    witness = Witness()
    witness.hear_sums(FALSE, FALSE, FALSE, FALSE)
    epoch = witness.world.state.epoch
    witness.hear(witness.seats[4], Dispute(epoch, ROUND, 0, 2))
    witness.hear(witness.seats[5], Dispute(epoch, ROUND, 1, 6))
    assert witness.attested == [((FALSE, SUMS[1]), 0)]
    witness.hear(witness.seats[6], Dispute(epoch, ROUND, 0, 6))
    assert witness.attested[-1] == (SUMS, 0b1111)


def test_spot_check_of_one_shard_opens_a_dispute() -> None:
    witness = Witness()
    witness.is_lucky = True
    witness.serve(witness.follow())
    for place, seat in enumerate(witness.seats):
        false = make_sum(place // 4, b"false")
        witness.hear(seat, Reduction(witness.world.state.epoch, ROUND, false))
    (check,), (dispute,) = of_kind(CheckSums, witness.effects), published(Dispute, witness.effects)
    assert (dispute.shard, dispute.stripe) == (check.shard, 6)
    assert SUMS[check.shard] in witness.attested[-1][0]


def test_starved_reducer_abstains_before_the_witnesses_stop_waiting() -> None:
    reducer = Witness(seat=0)
    reducer.has_pieces = False
    reducer.serve(reducer.follow())
    for _ in range(2):
        reducer.serve(reducer.wait(PATIENCE_MS // 3))
    assert [said.sum for said in published(Reduction, reducer.effects)] == [None]
    reducer.has_pieces = True
    for _ in range(2):
        reducer.serve(reducer.wait(3000))
    assert [said.sum for said in published(Reduction, reducer.effects)] == [None, TRUE]


@pytest.mark.slow
@pytest.mark.parametrize(("dissenters", "uploads"), [(0, [1, 1, 1, 2]), (1, [1, 2, 2])])
def test_seats_share_the_uploads_of_a_sum_that_two_have_signed(
    dissenters: int, uploads: list[int]
) -> None:
    asked: Counter[PeerId] = Counter()
    for seat in (4, 5, 6, 7, None):
        fetcher = Witness(seat)
        fetcher.hear_sums(*[FALSE] * dissenters, TRUE, TRUE)
        (first, *others), *_ = (
            fetch.holders for fetch in of_kind(FetchSum, fetcher.effects) if fetch.sum == TRUE
        )
        assert fetcher.seats[dissenters] in {first, *others}, "a signer is among them"
        asked[first] += 1
    assert sorted(asked.values()) == uploads
    assert set(asked) == set(fetcher.seats[dissenters:4])


def count_receipts(voters: int, usual_round_ms: int = 0) -> int:
    """Count a reducer's receipts while a commitment arrives every 500 ms."""
    reducer = Witness(0, voters, usual_round_ms=usual_round_ms)
    state, opened = reducer.world.state, reducer.opened
    for slot in [slot for slot in opened.slots if slot.trainer != reducer.me][:8]:
        reducer.hear(slot.trainer, make_commitment(state, opened, slot))
        reducer.serve(reducer.wait(500))
    return len(published(Receipt, reducer.effects))


@pytest.mark.slow
def test_reducers_of_a_large_run_send_fewer_receipts() -> None:
    assert count_receipts(9) >= 3 * count_receipts(33) > 0


def test_slow_round_has_no_more_receipts_than_four() -> None:
    assert 0 < count_receipts(9, usual_round_ms=4000) <= 4


@pytest.mark.slow
def test_only_the_relay_of_a_weak_trainers_piece_gives_a_receipt_before_its_next_poll() -> None:
    """Its group waits for that receipt. A false claim of a weak uplink causes no other."""
    join = make_join()
    joins = dict.fromkeys(range(1, 10), join)
    joins[9] = replace(join, capabilities=replace(join.capabilities, uplink_mbps=5))
    fetches: Counter[PeerId] = Counter()
    receipts: Counter[PeerId] = Counter()
    for seat in range(4):
        reducer = Witness(seat, joins)
        opened = reducer.opened
        for slot in opened.slots:
            if slot.trainer != reducer.me:
                reducer.effects.clear()
                reducer.hear(slot.trainer, make_commitment(reducer.world.state, opened, slot))
                fetches[slot.trainer] += len(of_kind(FetchPiece, reducer.effects))
                receipts[slot.trainer] += len(published(Receipt, reducer.effects))
    weak = identity(9).peer_id
    assert fetches[weak] == 1
    assert +receipts == {weak: 1}
