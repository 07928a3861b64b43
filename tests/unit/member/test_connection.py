"""When a reducer states that its connection is bad, and when it takes that back."""

import pytest

from psyche_p2p.common import events
from psyche_p2p.common.ids import PeerId
from psyche_p2p.coordinator.shards.settlement import make_settle_round
from psyche_p2p.coordinator.state.groups import list_seats
from psyche_p2p.coordinator.tally import encode_held
from psyche_p2p.member.effects import Effect, FetchPiece, Report
from psyche_p2p.member.inputs import PeersRelayed, PieceFetched, SumFetched
from psyche_p2p.wire import Join
from psyche_p2p.wire.commands import Admit
from psyche_p2p.wire.messages import Receipt, Reduction
from tests.support.coordinator.shards import SUMS, attest_sums, hash_received, start_sharded
from tests.support.coordinator.world import make_commitment, make_config
from tests.support.member.follower import Follower, of_kind, published

pytestmark = pytest.mark.slow

CONFIG = make_config(
    committee={"group_size": 0},
    optimizer={"name": "muloco"},
    rounds={"epoch_s": 7200, "global_batch_size": 8},
)
FAULTY = 2


class Reducer(Follower):
    """One of eight voters, whose downloads take as long as a test says."""

    def __init__(self) -> None:
        world = start_sharded(8, CONFIG)
        super().__init__(world, CONFIG, world.state.seating[0])
        self.others: list[PeerId] = list(world.state.seating[1:])
        self.effects: list[Effect] = self.start()

    def play(
        self, others_ms: int = 20_000, late: int = 0, lag_ms: int = 10_000, sums_ms: int = 9000
    ) -> None:
        """Play a round.

        Args:
            others_ms: The time that the other reducers need for their pieces.
            late: The number of our pieces that come `lag_ms` later than theirs.
            sums_ms: The time that our download of the sums takes.
        """
        world = self.world
        state = world.state
        (opened,) = state.open_rounds
        known = len(self.effects)
        commitments = [make_commitment(state, opened, slot) for slot in opened.slots]
        for slot, commitment in zip(opened.slots, commitments, strict=True):
            if slot.trainer == self.me:
                self.member.mempool.take(world.envelope(self.me, commitment))
            else:
                self.effects += self.receive(world.sign(slot.trainer, commitment))
        self.effects += self.wait(others_ms)
        fetches = of_kind(FetchPiece, self.effects[known:])
        self._deliver(fetches[late:])
        count = len(commitments)
        digest = hash_received(commitments)
        receipt = Receipt(state.epoch, opened.round, encode_held(range(count), count), digest, 1)
        for seat in set(list_seats(opened.groups)) - {self.me}:
            self.effects += self.receive(world.sign(seat, receipt))
        self.effects += self.follow()
        self.effects += self.wait(lag_ms)
        self._deliver(fetches[:late])
        self._settle(sums_ms, known)

    def _deliver(self, fetches: list[FetchPiece]) -> None:
        for fetch in fetches:
            fetched = PieceFetched(fetch.opened.round, fetch.blob, fetch.shard, is_held=True)
            self.effects += self.handle(fetched)

    def _settle(self, sums_ms: int, known: int) -> None:
        """Exchange the sums, and log our newest join with the round's last block."""
        world = self.world
        (opened,) = world.state.open_rounds
        for group, summed in zip(opened.groups, SUMS, strict=True):
            for seat in set(group.seats) - {self.me}:
                reduction = Reduction(world.state.epoch, opened.round, summed)
                self.effects += self.receive(world.sign(seat, reduction))
        self.effects += self.wait(sums_ms)
        for group, summed in zip(opened.groups, SUMS, strict=True):
            if self.me not in group.seats:
                self.effects += self.handle(SumFetched(opened.round, summed, is_held=True))
        joins = [world.sign(self.me, join) for join in published(Join, self.effects[known:])]
        admits = [Admit(self.me, signed.message, signed.signature) for signed in joins[-1:]]
        settle = make_settle_round(world.state, attest_sums(world, opened.committee))
        self.effects += self.follow(*admits, settle)

    @property
    def has_seat(self) -> bool:
        return self.me in list_seats(self.world.state.open_rounds[0].groups)

    @property
    def told(self) -> list[events.Event]:
        reported = (report.event for report in of_kind(Report, self.effects))
        kinds = (events.ReducingStopped, events.ReducingResumed)
        return [event for event in reported if isinstance(event, kinds)]


@pytest.mark.parametrize(
    ("others_ms", "late", "lag_ms", "gives_up"),
    [
        pytest.param(20_000, FAULTY + 1, 10_000, True, id="slow downlink"),
        pytest.param(20_000, FAULTY, 25_000, False, id="f attackers hold back their pieces"),
        pytest.param(56_000, 7, 6000, False, id="all are slow"),
        pytest.param(2000, 7, 4000, False, id="a busy CPU"),
        pytest.param(0, 7, 10_000, False, id="back from an outage"),
    ],
)
def test_reducer_gives_up_only_if_it_lags_on_more_than_f_pieces(
    others_ms: int, late: int, lag_ms: int, gives_up: bool
) -> None:
    reducer = Reducer()
    reducer.play(others_ms, late, lag_ms)
    assert reducer.has_seat != gives_up
    assert reducer.told == ([events.ReducingStopped("slow downlink")] if gives_up else [])


def count_rounds_until_seated(reducer: Reducer) -> int:
    """Play rounds whose sums arrive fast: 3.5 updates in 20 s would have been enough."""
    for rounds in range(1, 20):
        reducer.play(sums_ms=4000)
        if reducer.has_seat:
            return rounds
    raise AssertionError("it never resumes")


def test_reducer_resumes_only_after_a_fast_download_and_later_each_time() -> None:
    reducer = Reducer()
    reducer.play(late=7)
    for _ in range(5):
        reducer.play()
    assert not reducer.has_seat
    assert count_rounds_until_seated(reducer) == 1
    reducer.play(late=7)
    assert count_rounds_until_seated(reducer) == 8
    assert reducer.told == [events.ReducingStopped("slow downlink"), events.ReducingResumed()] * 2


@pytest.mark.parametrize(
    ("relayed", "for_ms", "gives_up"), [(4, 40_000, True), (3, 40_000, False), (6, 10_000, False)]
)
def test_reducer_gives_up_if_most_voters_stay_relayed(
    relayed: int, for_ms: int, gives_up: bool
) -> None:
    reducer = Reducer()
    reducer.handle(PeersRelayed(frozenset(reducer.others[:relayed])))
    reducer.play(for_ms)
    assert reducer.has_seat != gives_up
    assert reducer.told == ([events.ReducingStopped("relayed")] if gives_up else [])


def test_restarted_peer_stays_excused_until_its_paths_have_proved_direct() -> None:
    reducer = Reducer()
    reducer.handle(PeersRelayed(frozenset(reducer.others)))
    reducer.play(40_000)
    reducer.member = Follower(reducer.world, CONFIG, reducer.me).member
    reducer.effects += reducer.start()
    assert count_rounds_until_seated(reducer) == 5
