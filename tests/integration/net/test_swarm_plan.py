"""The download plan in virtual time: throughput, load balance and tolerance of bad sources."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from psyche_p2p.common.ids import PeerId
from psyche_p2p.net.download.swarm_plan import MAX_REMEMBERED, PlanRules, SourceBook, SwarmPlan
from tests.support.net.builders import make_person
from tests.support.net.swarm_world import CHUNK_BYTES, Source, World

MB = 1e6


def seconds(chunks: int, *sources: Source) -> float:
    return World(chunks, list(sources)).run()


def test_four_equal_sources_are_almost_four_times_as_fast() -> None:
    alone = seconds(64, Source("a"))
    together = seconds(64, *(Source(name) for name in "abcd"))
    assert alone / together > 3.5


@pytest.mark.parametrize("speeds", [(40, 10, 2), (100, 1), (5, 5, 5, 50), (1, 1, 1, 1, 80)])
def test_unequal_sources_finish_together(speeds: tuple[int, ...]) -> None:
    sources = [Source(f"s{i}", bytes_per_s=speed * MB) for i, speed in enumerate(speeds)]
    best = 128 * CHUNK_BYTES / (sum(speeds) * MB)
    assert World(128, sources).run() < 1.3 * best + 1.0


def test_endgame_bypasses_slowest_source() -> None:
    """Without the endgame, the last chunks would wait until the slow source is dropped."""
    sources = [Source("fast", bytes_per_s=20 * MB), Source("slow", bytes_per_s=0.1 * MB)]
    world = World(40, sources)
    assert world.run() < 3.0
    unhedged = World(40, [Source("f", 20 * MB), Source("s", 0.1 * MB)], PlanRules(copies=1))
    assert unhedged.run() > 5.0


def test_hedging_costs_few_copies() -> None:
    world = World(256, [Source(name, bytes_per_s=10 * MB) for name in "abcd"])
    world.run()
    assert world.copies <= 4


def test_rarest_chunks_are_requested_first() -> None:
    """One source alone has the last ten chunks, and leaves after sending ten."""
    rare = set(range(50, 60))
    only = Source("only", dies_after=10)
    common = [Source(f"c{i}", chunks=set(range(50))) for i in range(3)]
    world = World(60, [only, *common])
    world.run(60.0)
    assert rare <= set(world.received)
    assert world.plan.is_complete


def test_stalled_source_is_replaced() -> None:
    world = World(20, [Source("silent", silent_after=3, bytes_per_s=50 * MB), Source("good")])
    assert world.run() < 20.0


@pytest.mark.parametrize("fault", ["corrupts", "dies_after", "silent_after"])
@pytest.mark.parametrize("when", [0, 1, 7, 12, 20, 24])
def test_bad_source_delays_by_less_than_one_stall_timeout(fault: str, when: int) -> None:
    """The baseline is a download from the three good sources alone."""
    without_it = seconds(96, *(Source(name) for name in "bcd"))
    bad = Source("a")
    setattr(bad, fault, frozenset(range(when, 96)) if fault == "corrupts" else when)
    world = World(96, [bad, *(Source(name) for name in "bcd")])
    took_s = world.run()
    assert sorted(set(world.received)) == list(range(96))
    assert took_s - without_it < PlanRules().stall_s


def test_failed_source_is_retried_later() -> None:
    world = World(10, [Source("ill", dies_after=4)])
    world.run(3.0)
    assert not world.plan.is_complete
    world.sources[next(iter(world.sources))].dies_after = None
    assert world.run(60.0) < 60.0


@pytest.mark.parametrize("chunk", range(12))
def test_corrupted_chunk_is_refetched_and_its_source_banned(chunk: int) -> None:
    byzantine = Source("byzantine", corrupts=frozenset({chunk}), bytes_per_s=20 * MB)
    world = World(12, [byzantine, Source("honest", bytes_per_s=1 * MB)])
    world.run()
    assert sorted(set(world.received)) == list(range(12))
    if chunk in byzantine.sent:
        assert byzantine.peer in world.book.banned
        assert not world.book.is_usable(byzantine.peer, 1e9)


sources = st.builds(
    Source,
    name=st.sampled_from([f"other {number}" for number in range(12)]),
    bytes_per_s=st.sampled_from([0.2 * MB, 1 * MB, 10 * MB, 500 * MB]),
    delay_s=st.sampled_from([0.0, 0.05, 0.5]),
    chunks=st.none() | st.sets(st.integers(0, 29)),
    corrupts=st.frozensets(st.integers(0, 29), max_size=3),
    silent_after=st.none() | st.integers(0, 20),
    dies_after=st.none() | st.integers(0, 20),
)


@given(st.lists(sources, max_size=6, unique_by=lambda source: source.name))
def test_one_good_source_is_enough(others: list[Source]) -> None:
    world = World(30, [*others, Source("good", bytes_per_s=3 * MB)])
    world.run()
    assert world.plan.is_complete
    assert set(world.received) == set(range(30))


@given(st.sets(st.integers(0, 19), min_size=1), st.sets(st.integers(0, 19), min_size=1))
def test_only_unheld_chunks_stay_missing(first: set[int], second: set[int]) -> None:
    world = World(20, [Source("one", chunks=first), Source("two", chunks=second)])
    world.run(60.0)
    assert set(world.received) == first | second
    assert world.plan.missing == set(range(20)) - first - second


def test_chunks_of_aborted_order_are_requeued() -> None:
    alice, book = make_person("alice").peer, SourceBook()
    plan = SwarmPlan(CHUNK_BYTES, range(4), book, PlanRules())
    plan.add_source(alice)
    first = plan.next_orders(0.0)
    assert [order.chunks for order in first] == [(0, 1), (2, 3)]
    plan.on_chunk(first[0].number, 0, 0.1)
    plan.close_order(first[0].number)
    (again,) = plan.next_orders(0.2)
    assert again.chunks == (1,)


def test_backoff_of_departed_source_is_capped_at_one_minute() -> None:
    gone, book, now, tries = make_person("gone").peer, SourceBook(), 0.0, 0
    while now < 14 * 86_400:
        book.note_failure(gone, "no answer", now)
        now, tries = book.of(gone).retry_at, tries + 1
    assert tries > 14 * 1440


def test_concurrent_failures_back_off_once() -> None:
    """A member refuses all downloads of a joiner until it has found the joiner's certificate."""
    member, book = make_person("member").peer, SourceBook()
    for now, retry_at in ((0.0, 0.5), (0.5, 1.5)):
        for download in range(8):
            book.note_failure(member, "refused", now + download / 100)
        assert book.of(member).retry_at == retry_at


def test_recovered_source_is_not_blamed_for_an_old_failure() -> None:
    member, book = make_person("member").peer, SourceBook()
    book.note_failure(member, "no progress for 10 s", 0.0)
    assert book.explain(member) == "no progress for 10 s"
    book.note_speed(member, 1000, 0.1)
    assert book.explain(member) == "it has nothing we need"


def test_source_book_evicts_the_oldest() -> None:
    book = SourceBook()
    peers = [make_person(str(number)).peer for number in range(3)]
    for number in range(MAX_REMEMBERED):
        book.of(type(peers[0])(f"peer{number}"))
    book.of(peers[0])
    assert len(book.records) == MAX_REMEMBERED
    assert "peer0" not in book.records


def test_sources_that_have_stalled_for_long_send_one_at_a_time_for_a_while() -> None:
    plan = SwarmPlan(1 << 20, range(100), SourceBook(), PlanRules())
    for number in range(3):
        plan.add_source(PeerId(f"source {number}"))
    for began_s, stalled_s in ((0.0, 5.0), (5.0, 25.0)):
        assert len({order.source for order in plan.next_orders(began_s)}) == 3
        for order in plan.stalled(stalled_s):
            plan.close_order(order.number)
    assert len(plan.next_orders(25.0)) == 1
    assert len(plan.next_orders(145.0)) == 2


@pytest.mark.parametrize(
    ("is_relayed", "chunk_s", "used"), [(True, 10.0, 1), (True, 0.5, 3), (False, 10.0, 3)]
)
def test_sources_behind_a_congested_hub_take_turns(
    is_relayed: bool, chunk_s: float, used: int
) -> None:
    peers = [PeerId(f"source {number}") for number in range(3)]
    book = SourceBook(relayed=frozenset(peers if is_relayed else ()))
    plan = SwarmPlan(1 << 20, range(100), book, PlanRules())
    for peer in peers:
        book.note_speed(peer, 1 << 20, chunk_s)
        plan.add_source(peer)
    assert len({order.source for order in plan.next_orders(0.0)}) == used
