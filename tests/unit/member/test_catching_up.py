"""Witnesses size rounds for an invitee that catches up, but not for long."""

from itertools import groupby
from typing import Any

import pytest

from psyche_p2p.member.round_size import MAX_HELPED_ROUNDS
from tests.support.coordinator.invited import make_admit
from tests.support.coordinator.world import LISTED, identity
from tests.unit.coordinator.test_round_size import Run, start

FRIEND = identity(5)


def start_run(peers: int = 1, batches: int = 2000, **rounds: Any) -> Run:
    run = start(peers=peers, members=LISTED, rounds=rounds, run={"total_rounds": batches})
    run.world.dead = {FRIEND.peer_id}  # it never gets ready
    return run


def keep_joining(run: Run, rounds: int) -> list[tuple[float, int]]:
    """Renew a join every fourth round, and return the bits and the growth of each round."""
    sizes = []
    for _ in range(rounds // 4):
        run.world.decide(make_admit(run.world, FRIEND, None))
        sizes += run.play(4)
    return sizes


@pytest.mark.slow
@pytest.mark.parametrize("peers", [1, 2])
def test_bits_fall_then_rounds_grow_and_both_return_once_the_joiner_is_gone(peers: int) -> None:
    run = start_run(peers, max_batch_growth=4)
    assert keep_joining(run, 28) == [(4, 1)] * 4 + [(1, 1)] * 11 + [(1, 2)] * 12 + [(1, 4)]
    sizes = run.list_changes(28)
    assert (sizes[0], sizes[-1]) == ((1, 4), (4, 1))


@pytest.mark.slow
def test_slow_link_does_not_keep_the_one_bit_of_a_joiner() -> None:
    run = start_run(peers=2)
    run.bit_ms = 3000
    assert keep_joining(run, 8)[-1] == (1, 1)
    assert run.list_changes(28) == [(1, 1), (2, 1)]


@pytest.mark.slow
def test_joiner_does_not_keep_waiting_trainers_in_short_rounds() -> None:
    run = start_run(peers=2, max_batch_growth=16)
    run.bit_ms = 6000
    assert keep_joining(run, 12)[-1] == (1, 7)


def test_run_with_equal_batches_lends_its_bits_too() -> None:
    run = start_run(equal_batches=True)
    assert keep_joining(run, 4)[-1] == (4, 1)
    assert run.play(1) == [(1, 1)]
    run.world.dead.clear()
    assert run.world.step(), "it enters"
    assert [bits for bits, _ in run.list_changes(12)] == [1, 2, 4]


@pytest.mark.ci_cases("64-32")
@pytest.mark.slow
@pytest.mark.parametrize(("batches", "most"), [(64, 32), (2000, MAX_HELPED_ROUNDS)])
def test_stuck_joiner_cannot_keep_the_run_at_one_bit(batches: int, most: int) -> None:
    bits = [bits for bits, _ in keep_joining(start_run(batches=batches), most + 24)]
    assert bits.count(1) <= most
    assert [value for value, _ in groupby(bits)] == [4, 1, 4]
