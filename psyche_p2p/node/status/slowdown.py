"""Why a run is slower than its machines could be, and what would help, in words."""

from dataclasses import replace

from psyche_p2p.common.events import Slowdown, SpeedsCapped
from psyche_p2p.common.ids import short_id
from psyche_p2p.common.log import get_logger
from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.assignment import count_early_steps
from psyche_p2p.coordinator.shares import (
    NOTABLE_CAP_COST,
    SharePlan,
    find_speed_cap,
    get_speed,
    list_sharing,
)
from psyche_p2p.coordinator.state.budget import is_spent
from psyche_p2p.coordinator.timing import find_fastest
from psyche_p2p.node.status.stalls import name_peers
from psyche_p2p.observe.notices import BATCH_COST
from psyche_p2p.wire.records import RoundTiming

_LITTLE_HELP = 0.9
"""The part of the fastest machine's own time from which the other machines hardly shorten it."""
_SLOW_TEACHER_ROUNDS = 3
_log = get_logger(__name__)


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
    if _is_link_to_blame(state, timing):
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


def _is_link_to_blame(state: State, timing: RoundTiming) -> bool:
    """Return True if updates in transit account for half of what a round adds to its training."""
    rules = state.rules
    if rules.may_overlap and not rules.has_local_steps:  # a gradient's way spans two rounds
        return 2 * timing.transfer_ms >= 2 * timing.round_ms - timing.planned_ms
    steps = rules.count_local_steps(rules.batch_size * timing.growth)
    early_steps = count_early_steps(rules, steps, timing.planned_ms, state.sizing.early_ms)
    hidden_ms = timing.planned_ms * early_steps // steps
    return 2 * (timing.transfer_ms - hidden_ms) >= timing.round_ms - timing.planned_ms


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
