"""Why a run is slower than its machines could be, and what would help, in words."""

from dataclasses import replace

from psyche_p2p.common.events import Slowdown, SpeedsCapped
from psyche_p2p.common.ids import short_id
from psyche_p2p.common.log import get_logger
from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.assignment import plan_round
from psyche_p2p.coordinator.shares import (
    NOTABLE_CAP_COST,
    SharePlan,
    estimate_alone_ms,
    find_fastest,
    find_speed_cap,
    get_speed,
    list_sharing,
)
from psyche_p2p.coordinator.state.budget import is_spent
from psyche_p2p.node.status.stalls import name_peers
from psyche_p2p.observe.notices import BATCH_COST

_LITTLE_HELP = 0.9
"""The part of the fastest machine's own time from which the other machines hardly shorten it."""
_LEAST_SLOWDOWN = 1.05
"""A smaller factor is within the error of the estimate."""
_SETTLING_ROUNDS = 12
"""The rounds in which a run finds its sizes."""
_SLOW_TEACHER_ROUNDS = 3
_log = get_logger(__name__)


def estimate_round_ms(state: State) -> int:
    """Return the time from one round's close to the next, without audits; 0 if it is unknown."""
    if state.usual_round_ms and state.rules.may_overlap and not state.rules.has_local_steps:
        # Two rounds of gradients are in flight.
        return max(state.planned_ms, (state.planned_ms + state.sizing.exchange_ms) // 2)
    return state.usual_round_ms


def explain_slowdown(state: State) -> Slowdown | None:
    """Say why the run is slower than its fastest machine alone; None if it is not."""
    fastest = find_fastest(state)
    if fastest is None or state.closed_count < state.rules.first_round + _SETTLING_ROUNDS:
        return None
    alone_ms = estimate_alone_ms(state, plan_round(state, list_sharing(state)))
    round_ms = estimate_round_ms(state)
    if alone_ms is None or round_ms < _LEAST_SLOWDOWN * alone_ms:
        return None
    name = fastest.join.name or short_id(fastest.peer)
    cause, remedy = _find_cause(state, alone_ms)
    times = (
        f"a round takes {_show(round_ms)}, but {name} would need only {_show(alone_ms)} by itself"
    )
    factor = round(round_ms / alone_ms, 2)
    return Slowdown(factor, f"{times}: {cause}", f"{remedy}; or train only on {name}")


def _find_cause(state: State, alone_ms: int) -> tuple[str, str]:
    """Return the largest cause of the loss, and its remedy."""
    larger = f"create a run with a larger batch (--batch-size; {BATCH_COST})"
    if state.rules.has_equal_batches and state.planned_ms > alone_ms:
        cause = "slow machines get as many samples as fast ones"
        return cause, "create a run without rounds.equal_batches"
    cause = f"exchanging and applying its updates takes {_show(state.sizing.exchange_ms)}"
    if state.planned_ms >= _LITTLE_HELP * alone_ms:
        cause += ", and the other machines are too slow to make up for that"
        return cause, f"use faster machines, or {larger}"
    return (
        cause,
        f"use a faster connection, free some CPU cores, train fewer parameters, or {larger}",
    )


def explain_speed_cap(state: State) -> SpeedsCapped | None:
    """Say what the cap on stated speeds costs; None if that is nothing, or next to nothing."""
    trainers = list_sharing(state)
    cap = find_speed_cap(state, trainers)
    peers = tuple(member.peer for member in trainers if cap and get_speed(member) > cap)
    if not peers or is_spent(state):
        return None
    lifted = replace(state, rules=replace(state.rules, max_speed_ratio=0))
    factor = _plan_sample_ms(state) / _plan_sample_ms(lifted)
    if factor < NOTABLE_CAP_COST:
        return None
    cause = (
        f"the stated speed of {name_peers(state, peers)} counts only in part, so that the others "
        f"can audit the work, and rounds train {factor:.1f} times as long as at that speed"
    )
    lift = "psyche-peer run amend --max-speed-ratio 0"
    if state.rules.owner is None:
        lift = "create a run with --set rounds.max_speed_ratio=0"
    remedy = f"only if the owner trusts every trainer, since a false speed defeats audits: {lift}"
    return SpeedsCapped(peers, round(factor, 1), cause, remedy)


def _plan_sample_ms(state: State) -> float:
    """Return a round's planned time per sample, since the deadline may cut a round short."""
    samples = state.rules.batch_size * state.sizing.growth
    plan = SharePlan(state, list_sharing(state), samples, state.rules.count_local_steps(samples))
    return max(1, plan.planned_ms) / max(1, plan.assigned_samples)


class TeacherWatch:
    """Notices that a trainer spends most of its rounds on the teacher's scores."""

    def __init__(self) -> None:
        self._slow_rounds = 0
        self._has_told = False

    def on_round(self, teacher_s: float, round_s: float) -> None:
        """Warn once, after several such rounds in a row: a single one may have met an outage."""
        self._slow_rounds = self._slow_rounds + 1 if 2 * teacher_s > round_s else 0
        if self._slow_rounds < _SLOW_TEACHER_ROUNDS or self._has_told:
            return
        self._has_told = True
        _log.warning(
            f"the teacher is the bottleneck: scoring takes {teacher_s / round_s:.0%} of this "
            "machine's training time",
            remedy="if trainers share a server, more of them will not help: give this peer its own "
            "--teacher; or create a run with a smaller teacher or --max-completion-length",
        )


def _show(milliseconds: int) -> str:
    return f"{milliseconds / 1000:.2f} s"
