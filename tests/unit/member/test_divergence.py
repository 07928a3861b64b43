"""A peer stops after three divergences in a row, but not for rare faults or on false evidence."""

from collections.abc import Mapping

import pytest

from psyche_p2p.common.errors import DivergenceError, ExitCode
from psyche_p2p.common.ids import ParamRoot, RoundIndex
from psyche_p2p.member.divergence import RECOVERY_ROUNDS, DivergenceStreak
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.member.inputs import Roots
from psyche_p2p.wire.records import UnconfirmedRoot
from tests.support.coordinator.world import make_config, param_roots
from tests.support.member.follower import in_training

WRONG = ParamRoot(b"w" * 32)
FULL_MODEL, SMALLEST_TIER = -1, 0


def follow_run(tiers: Mapping[int, int], rounds: int = 40) -> RoundHistory:
    world = in_training(make_config(run={"total_rounds": 100}), tiers)
    history = RoundHistory()
    history.on_state(world.state)
    while world.state.closed_count < rounds:
        assert world.step()
        history.on_state(world.state)
    return history


@pytest.fixture(scope="module")
def equal_voters() -> RoundHistory:
    return follow_run({1: 0, 2: 0, 3: 0, 4: 0})


@pytest.fixture(scope="module")
def sole_holder() -> RoundHistory:
    """One of four voters, and not the founder, holds the full model and names its root alone."""
    return follow_run({1: 1, 2: 0, 3: 1, 4: 1})


def diverge(streak: DivergenceStreak, loaded: int, wrong: int, place: int = SMALLEST_TIER) -> None:
    """Load the snapshot of one round, and apply rounds correctly until a later one goes wrong."""
    streak.on_reloaded(RoundIndex(loaded))
    own: dict[RoundIndex, Roots] = {
        RoundIndex(index): param_roots(index) for index in range(loaded, wrong)
    }
    roots = list(param_roots(wrong))
    roots[place] = WRONG
    streak.on_diverged(own | {RoundIndex(wrong): tuple(roots)})


@pytest.mark.slow
@pytest.mark.parametrize(
    "attempts",
    [
        [(0, 20), (20, 21), (21, 22)],
        [(4, 5), (4, 5), (4, 5)],
        [(1, 2), (18, 19), (35, 36)],
        [(1, 2), (2, 2 + RECOVERY_ROUNDS), (10, 10 + RECOVERY_ROUNDS)],
    ],
    ids=["every round", "same snapshot", "slow downloads", "just short of recovery"],
)
def test_third_divergence_in_a_row_stops_the_peer(
    attempts: list[tuple[int, int]], equal_voters: RoundHistory
) -> None:
    streak = DivergenceStreak(equal_voters)
    diverge(streak, *attempts[0])
    diverge(streak, *attempts[1])
    with pytest.raises(DivergenceError, match=r"3 times in a row, .*; install the") as stopped:
        diverge(streak, *attempts[2])
    assert stopped.value.exit_code is ExitCode.DIVERGED


@pytest.mark.slow
def test_recovery_ends_the_streak(equal_voters: RoundHistory) -> None:
    streak = DivergenceStreak(equal_voters)
    for loaded in (1, 12, 23):
        diverge(streak, loaded, loaded + RECOVERY_ROUNDS + 1)
        diverge(streak, loaded + 9, loaded + 10)


def test_stale_requests_to_reload_do_not_count(equal_voters: RoundHistory) -> None:
    streak = DivergenceStreak(equal_voters)
    diverge(streak, 1, 2)
    for _ in range(3):
        streak.on_diverged({RoundIndex(3): param_roots(3)})


@pytest.mark.slow
def test_sole_holder_of_a_tier_cannot_stop_a_peer(sole_holder: RoundHistory) -> None:
    streak = DivergenceStreak(sole_holder)
    for loaded in range(1, 10):
        diverge(streak, loaded, loaded + 1, FULL_MODEL)


@pytest.mark.slow
def test_tier_that_all_voters_hold_counts_beside_a_sole_holder(sole_holder: RoundHistory) -> None:
    streak = DivergenceStreak(sole_holder)
    diverge(streak, 1, 2)
    diverge(streak, 2, 3)
    with pytest.raises(DivergenceError):
        diverge(streak, 3, 4)


def test_unconfirmed_root_completes_no_streak(
    equal_voters: RoundHistory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(equal_voters, "unconfirmed", (UnconfirmedRoot(0, RoundIndex(4), ()),))
    streak = DivergenceStreak(equal_voters)
    for loaded in (1, 2, 3):
        diverge(streak, loaded, loaded + 1)
