"""Why a run is slower than its fastest machine alone, and what would help, in words."""

from __future__ import annotations

from psyche_p2p.common.events import Slowdown
from psyche_p2p.common.ids import short_id
from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.timing import find_fastest
from psyche_p2p.observe.notices import BATCH_COST
from psyche_p2p.wire.records import RoundTiming

_LITTLE_HELP = 0.9
"""The part of the fastest machine's own time from which the other machines hardly shorten it."""


def explain_slowdown(state: State) -> Slowdown | None:
    """Word the log's verdict; None unless the run is slower than its fastest machine alone."""
    timing = state.slowdown
    if timing is None or timing.alone_ms is None:
        return None
    fastest = find_fastest(state)
    name = "one machine" if fastest is None else fastest.join.name or short_id(fastest.peer)
    cause, remedy = _find_cause(state, timing, timing.alone_ms)
    times = (
        f"a round takes {_show(timing.round_ms)}, but {name} would need only "
        f"{_show(timing.alone_ms)} by itself"
    )
    factor = round(timing.round_ms / timing.alone_ms, 2)
    return Slowdown(factor, f"{times}: {cause}", f"{remedy}; or train only on {name}")


def _find_cause(state: State, timing: RoundTiming, alone_ms: int) -> tuple[str, str]:
    """Return the largest cause of the loss, and its remedy."""
    rules = state.rules
    larger = f"create a run with a larger batch (--batch-size; {BATCH_COST})"
    turnaround_ms = timing.round_ms * (rules.pipeline_depth + 1)
    if 2 * timing.transfer_ms >= turnaround_ms - timing.planned_ms:
        cause = f"updates take {_show(timing.transfer_ms)} to arrive"
        return cause, f"use a faster connection, train fewer parameters, or {larger}"
    if rules.has_equal_batches:
        cause = "slow machines get as many samples as fast ones"
        return cause, "create a run without rounds.equal_batches"
    if timing.planned_ms >= _LITTLE_HELP * alone_ms:
        cause = "the other machines are too slow to make up for the overhead of their updates"
        return cause, f"use faster machines, or {larger}"
    cause = (
        f"training takes only {_show(timing.planned_ms)} of each round, and the rest is the "
        "overhead of encoding, agreeing on and applying updates"
    )
    return cause, f"free some CPU cores on every machine, reduce the network latency, or {larger}"


def _show(milliseconds: int) -> str:
    return f"{milliseconds / 1000:.2f} s"
