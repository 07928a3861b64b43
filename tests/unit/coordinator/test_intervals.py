"""Intervals follow the audit period, and a rewind reaches as many periods back at any length."""

from dataclasses import replace

import pytest

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import RoundIndex
from psyche_p2p.coordinator.audits import find_clean_round
from psyche_p2p.coordinator.rewinds import find_first_auditable, find_point, note_rewind_points
from psyche_p2p.coordinator.state.intervals import LONGEST, choose_intervals
from psyche_p2p.member.history import RoundHistory
from tests.support.coordinator.audits import make_verdict, record, skip_rounds
from tests.support.coordinator.world import World
from tests.unit.coordinator.test_audits import CHEAT, FOUNDER, start
from tests.unit.coordinator.test_rewinds import with_history

_HOUR_MS = 3_600_000


def start_long() -> World:
    rounds = {"max_round_train_s": 3600.0, "epoch_s": 14_400.0}
    return start(committee={"audit_fraction": 0.1}, rounds=rounds)


def test_a_rewind_reaches_three_audit_periods_at_every_share_of_audits() -> None:
    for permille in range(50, 501):
        intervals = choose_intervals(permille, _HOUR_MS)
        assert intervals.rewound_rounds * permille >= 3000
        # Work waits a period for its draw and a period for its replay, and then for the judges.
        assert intervals.auditable_rounds - 2 * intervals.period_rounds >= 7
        assert intervals.kept_rounds <= LONGEST.kept_rounds


def test_short_rounds_and_rare_audits_keep_the_longest_intervals() -> None:
    assert choose_intervals(500, 60_000) == choose_intervals(1, _HOUR_MS) == LONGEST
    assert (LONGEST.point_rounds, LONGEST.rewound_rounds, LONGEST.auditable_rounds) == (32, 64, 95)


@pytest.mark.parametrize(("passes", "expected"), [((40, 75), 50), ((40, 85), 40), ((), 0)])
def test_a_shorter_rewind_still_precedes_the_last_pass(
    passes: tuple[int, ...], expected: int
) -> None:
    state = with_history(start_long(), CHEAT, 0, *passes)
    assert find_clean_round(state, CHEAT, RoundIndex(80)) == expected


def test_the_log_takes_no_verdict_on_rounds_that_peers_have_released() -> None:
    world = start_long()
    skip_rounds(world, 50)
    oldest = world.state.closed_count - 29
    with pytest.raises(Rejected, match="no peer keeps"):
        record(world, [FOUNDER], make_verdict(CHEAT, oldest - 1, is_failed=True))
    assert record(world, [FOUNDER], make_verdict(CHEAT, oldest, is_failed=True)).accusations


@pytest.mark.slow
@pytest.mark.parametrize("late_rounds", [0, 1, 3])
def test_every_auditable_round_has_an_earlier_point_and_the_updates_since(late_rounds: int) -> None:
    """Every other point is fixed `late_rounds` late, as when the log skips its roots."""
    state = replace(start_long().state, open_rounds=(), closed_rounds=())
    history = RoundHistory()
    for count in map(RoundIndex, range(state.next_round, 700)):
        if count % 20 >= late_rounds:
            state = note_rewind_points(replace(state, next_round=count, param_round=count))
            history.on_state(state)
            # Early steps begin from the state before the previous round.
            point = find_point(state, find_first_auditable(state) - 1)
            assert count - 40 - late_rounds <= history.forget_before(count) <= point.round
