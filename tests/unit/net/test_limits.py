"""Token buckets and call limiters, in virtual time."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from psyche_p2p.common.errors import Unavailable
from psyche_p2p.common.ids import BlobHash, PeerId
from psyche_p2p.net.limits import (
    MAX_REMEMBERED_CALLERS,
    CallerBuckets,
    CallLimiter,
    CallLimits,
    SyncLimiter,
    TokenBucket,
    source_key,
)

MIB = 1 << 20


@given(
    st.floats(1, 1e6),
    st.floats(1, 1e6),
    st.lists(st.tuples(st.floats(0, 10), st.floats(0, 1e5)), max_size=40),
)
def test_bucket_never_exceeds_capacity_plus_refill(
    rate: float, capacity: float, requests: list[tuple[float, float]]
) -> None:
    bucket, now, taken = TokenBucket(rate, capacity), 0.0, 0.0
    for elapsed, amount in requests:
        now += elapsed
        taken += amount * bucket.try_take(amount, now)
    assert taken <= (capacity + rate * now) * (1 + 1e-9)


@given(st.lists(st.floats(1, 1e5), min_size=1, max_size=40))
def test_debt_is_paid_at_the_rate(amounts: list[float]) -> None:
    bucket, now = TokenBucket(1000.0, 500.0), 0.0
    for amount in amounts:
        now += bucket.spend(amount, now)
    assert now == pytest.approx(max(0.0, (sum(amounts) - 500.0) / 1000.0))


def test_unlimited_bucket_never_waits() -> None:
    bucket = TokenBucket(float("inf"), MIB)
    assert [bucket.spend(1e12, now) for now in (0.0, 0.0, 1.0)] == [0.0, 0.0, 0.0]


def test_backwards_time_adds_no_tokens() -> None:
    bucket = TokenBucket(10.0, 10.0)
    assert bucket.try_take(10, 5.0)
    assert not bucket.try_take(1, 1.0)


def test_oldest_callers_are_evicted_first() -> None:
    buckets = CallerBuckets(1.0, 1.0)
    for number in range(MAX_REMEMBERED_CALLERS + 10):
        buckets.of(str(number))
    assert len(buckets._buckets) == MAX_REMEMBERED_CALLERS


def test_concurrent_calls_are_limited_per_caller_and_in_total() -> None:
    limiter = CallLimiter(CallLimits(calls_per_s=100, concurrent_calls=1, total_calls=2))
    with limiter.enter("a", 0.0):
        with pytest.raises(Unavailable, match="at once"), limiter.enter("a", 0.0):
            pass
        with (
            limiter.enter("b", 0.0),
            pytest.raises(Unavailable, match="busy"),
            limiter.enter("c", 0.0),
        ):
            pass
    with limiter.enter("a", 0.0):
        pass


def test_strangers_get_at_most_half_of_the_slots() -> None:
    limiter = CallLimiter(CallLimits(total_calls=4))
    with limiter.enter("a", 0.0, is_stranger=True), limiter.enter("b", 0.0, is_stranger=True):
        with pytest.raises(Unavailable, match="busy"), limiter.enter("c", 0.0, is_stranger=True):
            pass
        with limiter.enter("c", 0.0), limiter.enter("d", 0.0):
            pass
    with limiter.enter("c", 0.0, is_stranger=True):
        pass


def test_call_rate_is_limited_per_caller() -> None:
    limiter = CallLimiter(CallLimits(calls_per_s=2))
    for _ in range(2):
        with limiter.enter("a", 0.0):
            pass
    with pytest.raises(Unavailable, match="per second"), limiter.enter("a", 0.0):
        pass
    with limiter.enter("b", 0.0):
        pass
    with limiter.enter("a", 0.5):
        pass


def test_bandwidth_is_limited_per_caller_and_in_total() -> None:
    limiter = CallLimiter(CallLimits(bytes_per_s=MIB, total_bytes_per_s=2 * MIB))
    assert limiter.spend_bytes("a", MIB, 0.0) == 0.0
    assert limiter.spend_bytes("a", MIB, 0.0) == pytest.approx(1.0)
    # the total limit: 3 MiB less a burst of 1, at 2 MiB/s
    assert limiter.spend_bytes("b", MIB, 0.0) == pytest.approx(1.0)


@pytest.mark.parametrize(
    ("host", "key"),
    [
        ("10.1.2.3", "10.1.2.3"),
        ("2001:db8:1:2:3:4:5:6", "2001:db8:1:2::/64"),
        ("2001:db8:1:2::9", "2001:db8:1:2::/64"),
        ("::ffff:10.1.2.3", "10.1.2.3"),
    ],
)
def test_source_key_groups_ipv6_by_prefix(host: str, key: str) -> None:
    assert source_key(host) == key


SNAPSHOT, UPDATE = BlobHash(b"s" * 32), BlobHash(b"u" * 32)
MEMBER, JOINER = PeerId("member"), PeerId("joiner")


def list_sent_s(limiter: SyncLimiter, callers: list[PeerId | None], until_s: int) -> list[float]:
    """Let these calls ask for chunks of a snapshot twice a second; return when one got any."""
    times_s = (tick / 2 for tick in range(2 * until_s))
    return [now for now in times_s for peer in callers if not limiter.yield_s(SNAPSHOT, peer, now)]


@pytest.mark.parametrize("caller", [MEMBER, None])
def test_snapshots_yield_to_updates_however_many_calls_ask(caller: PeerId | None) -> None:
    limiter = SyncLimiter(lambda blob: blob == SNAPSHOT)
    limiter.follow({MEMBER}, 0, round_s=60, now=0)
    with limiter.serve(UPDATE, MEMBER, lambda: 20.0):
        assert list_sent_s(limiter, [caller] * 16, until_s=20) == [0, 8, 16]
        assert not limiter.yield_s(UPDATE, MEMBER, 20.0)
    assert not limiter.yield_s(SNAPSHOT, caller, 21.0)


def test_updates_for_a_joiner_yield_too_and_are_no_exchange() -> None:
    limiter = SyncLimiter(lambda blob: blob == SNAPSHOT)
    limiter.follow({MEMBER}, 0, round_s=60, now=0)
    with limiter.serve(UPDATE, JOINER, lambda: 0.0):
        assert len(list_sent_s(limiter, [None], until_s=2)) == 4
        with limiter.serve(UPDATE, MEMBER, lambda: 2.0):
            assert [bool(limiter.yield_s(UPDATE, JOINER, 2.0)) for _ in range(2)] == [False, True]


def test_snapshots_yield_for_half_of_each_round_if_the_exchange_never_pauses() -> None:
    limiter = SyncLimiter(lambda blob: blob == SNAPSHOT)
    limiter.follow({MEMBER}, 0, round_s=10, now=0)
    with limiter.serve(UPDATE, MEMBER, lambda: 20.0):
        assert list_sent_s(limiter, [None], until_s=7) == [0, 5.5, 6, 6.5]
        limiter.follow({MEMBER}, 1, round_s=10, now=7)
        assert limiter.yield_s(SNAPSHOT, None, 7.0)


def test_snapshots_yield_again_while_a_round_is_late_but_not_through_a_halt() -> None:
    limiter = SyncLimiter(lambda blob: blob == SNAPSHOT)
    limiter.follow({MEMBER}, 0, round_s=10, now=0)
    with limiter.serve(UPDATE, MEMBER, lambda: 30.0):
        sent_s = list_sent_s(limiter, [None], until_s=21)
    assert [now for now in sent_s if now >= 9] == [9, 9.5, 10, 18, 20, 20.5]


def test_all_downloads_of_a_joiner_count_as_one_while_a_round_is_late() -> None:
    limiter = SyncLimiter(lambda blob: blob == SNAPSHOT)
    limiter.follow({MEMBER}, 0, round_s=10, now=0)
    blobs = [BlobHash(bytes([number]) * 32) for number in range(8)]
    with limiter.serve(UPDATE, MEMBER, lambda: 30.0):
        sent = [sum(not limiter.yield_s(blob, JOINER, now) for blob in blobs) for now in (1, 11)]
    assert sent == [8, 1]
