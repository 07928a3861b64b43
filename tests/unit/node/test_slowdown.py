"""What the operator is told about the size of rounds, and about a run that is slower than alone."""

from dataclasses import replace
from typing import Any

import pytest

from psyche_p2p.api.status import report_run
from psyche_p2p.cli.run.report import run_sheets
from psyche_p2p.common import events
from psyche_p2p.coordinator.timing import JUDGED_ROUNDS
from psyche_p2p.node.status.reporting import report_step
from psyche_p2p.node.status.slowdown import explain_slowdown
from psyche_p2p.observe.run_history import RunHistory
from psyche_p2p.observe.summary import describe_figures
from psyche_p2p.wire.records import RoundTiming
from tests.support.coordinator.world import identity, make_config
from tests.unit.coordinator.test_round_size import start


@pytest.mark.parametrize(
    ("timing", "rules", "cause", "remedy"),
    [
        (RoundTiming(3000, 500, 5000, 1000), {}, "updates take 5.00 s", "a faster connection"),
        (RoundTiming(3000, 500, 50, 1000), {}, "training takes only 0.50 s", "free some CPU cores"),
        (RoundTiming(1100, 950, 50, 1000), {}, "other machines are too slow", "faster machines"),
        (RoundTiming(3000, 0, 50, 1000), {"has_equal_batches": True}, "as many", "equal_batches"),
    ],
)
def test_cause_has_its_remedy(
    timing: RoundTiming, rules: dict[str, Any], cause: str, remedy: str
) -> None:
    state = start().world.state
    told = explain_slowdown(replace(state, slowdown=timing, rules=replace(state.rules, **rules)))
    assert told is not None
    assert cause in told.cause
    assert remedy in told.remedy


@pytest.mark.parametrize(
    ("early_ms", "cause"), [(0, "updates take 0.40 s"), (480, "other machines are too slow")]
)
def test_a_transfer_that_early_steps_hide_is_not_blamed(early_ms: int, cause: str) -> None:
    state = start().world.state
    rules = replace(state.rules, has_local_steps=True, local_steps=8, may_overlap=True)
    sizing = replace(state.sizing, early_ms=early_ms)
    timing = RoundTiming(round_ms=1100, planned_ms=950, transfer_ms=400, alone_ms=1000)
    told = explain_slowdown(replace(state, rules=rules, sizing=sizing, slowdown=timing))
    assert told is not None
    assert cause in told.cause


@pytest.mark.slow
def test_status_and_dashboard_show_a_slowdown_once_the_size_has_settled() -> None:
    run = start(bit_ms=4000)
    run.play(JUDGED_ROUNDS)
    assert explain_slowdown(run.world.state) is None
    run.play(8)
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
    run.play(2)
    before = run.world.state
    run.play(1)
    after = run.world.state
    ending = replace(after, open_rounds=after.open_rounds[:1])
    for state in (after, ending):
        reported = report_step(before, state, run.world.blocks[-1])
        (resized,) = [event for event in reported if isinstance(event, events.RoundResized)]
        assert (resized.round, resized.bits) == (4, 2)
        assert "bandwidth" in resized.reason
