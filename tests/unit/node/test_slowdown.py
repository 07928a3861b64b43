"""What the operator is told about the size of rounds, and about a run that is slower than alone."""

from dataclasses import replace
from typing import Any

import pytest

from psyche_p2p.api.status import report_run
from psyche_p2p.cli.run.report import run_sheets
from psyche_p2p.common import events
from psyche_p2p.common.ids import RoundIndex
from psyche_p2p.coordinator import State
from psyche_p2p.node.status.reporting import report_step
from psyche_p2p.node.status.slowdown import estimate_round_ms, explain_slowdown
from psyche_p2p.observe.run_history import RunHistory
from psyche_p2p.observe.summary import describe_figures
from tests.support.coordinator.world import identity, make_config
from tests.unit.coordinator.test_round_size import start

SETTLING_ROUNDS = 12


def with_times(planned_ms: int, exchange_ms: int, **rules: Any) -> State:
    """Return a settled run of two trainers, one of which would need 1,536 ms for a round."""
    state = start().world.state
    return replace(
        state,
        next_round=RoundIndex(state.next_round + SETTLING_ROUNDS),
        planned_ms=planned_ms,
        sizing=replace(state.sizing, exchange_ms=exchange_ms),
        rules=replace(state.rules, **rules),
    )


@pytest.mark.parametrize(
    ("planned_ms", "rules", "cause", "remedy"),
    [
        (768, {}, "updates takes 5.00 s", "a faster connection"),
        (1500, {}, "other machines are too slow", "faster machines"),
        (3000, {"has_equal_batches": True}, "as many", "equal_batches"),
    ],
)
def test_cause_has_its_remedy(
    planned_ms: int, rules: dict[str, Any], cause: str, remedy: str
) -> None:
    told = explain_slowdown(with_times(planned_ms, 5000, **rules))
    assert told is not None
    assert cause in told.cause
    assert remedy in told.remedy


def test_slowdown_within_the_error_of_the_estimate_is_not_reported() -> None:
    assert explain_slowdown(with_times(768, 800, may_overlap=False)) is None
    assert explain_slowdown(with_times(768, 900, may_overlap=False)) is not None


@pytest.mark.parametrize(("has_early_steps", "round_ms"), [(False, 1400), (True, 1000)])
def test_exchange_that_early_steps_hide_is_not_counted(
    has_early_steps: bool, round_ms: int
) -> None:
    state = with_times(1000, 400, has_local_steps=True, local_steps=8, may_overlap=True)
    sizing = replace(state.sizing, has_early_steps=has_early_steps)
    assert estimate_round_ms(replace(state, sizing=sizing)) == round_ms


@pytest.mark.slow
def test_status_and_dashboard_show_a_slowdown_once_the_size_has_settled() -> None:
    run = start(bit_ms=4000, rounds={"max_batch_growth": 2})
    run.play(SETTLING_ROUNDS - 1)
    assert explain_slowdown(run.world.state) is None
    run.play(1)
    told = explain_slowdown(run.world.state)
    assert told is not None
    facts, _ = run_sheets(report_run(make_config(), run.world.state, {}))
    assert any(told.cause in value and told.remedy in value for _, value in facts.rows)
    seen = RunHistory()
    seen.on_event(0, told, identity(1).peer_id)
    assert any(told.cause in figure.note for figure in describe_figures(seen))
    seen.on_event(0, events.SlowdownEnded(), identity(1).peer_id)
    assert not list(describe_figures(seen))


def test_change_of_bits_in_an_epochs_last_rounds_is_reported_with_its_reason() -> None:
    run = start(bit_ms=700)
    before = after = run.world.state
    while after.sizing.bits == before.sizing.bits:
        before = after
        run.play(1)
        after = run.world.state
    ending = replace(after, open_rounds=after.open_rounds[:1])
    for state in (after, ending):
        reported = report_step(before, state, run.world.blocks[-1])
        (resized,) = [event for event in reported if isinstance(event, events.RoundResized)]
        assert (resized.round, resized.bits) == (before.next_round, 2)
        assert "bandwidth" in resized.reason
