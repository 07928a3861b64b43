"""Planning a round whose samples are whole steps of a recipe (docs/how-to/local-steps.md).

The planner's growth is the number of steps of the fastest machine, and the others take what they
finish in that time. Longer rounds and more machines both cost quality, so both are limited.

A *sync step* is one after which scripts evaluate or save the agreed weights, so a round ends there.
"""

from __future__ import annotations

from collections.abc import Sequence
from fractions import Fraction

from psyche_p2p.coordinator.shares import SharePlan, estimate_cost
from psyche_p2p.coordinator.state.budget import count_budgeted, count_committed
from psyche_p2p.coordinator.state.integers import ceil_div
from psyche_p2p.coordinator.state.replicated import State
from psyche_p2p.coordinator.state.rules import Rules
from psyche_p2p.wire.records import Member, OpenRound, Slot

FEWEST_ROUNDS = 15
"""The rounds that a run is left with. With fewer, machines learn too little from each other."""
USUAL_TRAINERS = 2
"""The machines that train unless the host asks for more. Rates grow with their number."""
BITS = 2
"""The bits of an update. What they drop is sent with the next one."""
SYNC_BITS = 4
"""The bits of an update whose result is evaluated or saved."""
_REPLACING_SPEED = Fraction(5, 4)
"""How much faster a machine must be to replace one that trains, and whose optimizer is warm."""
_ENOUGH_USE = Fraction(9, 10)
"""The part of the machines' summed speed that a round should use, although steps are whole."""
_MOST_ADDED_STEPS = 6
"""The steps by which a round may grow for that."""


def count_trainers(rules: Rules) -> int:
    """Return the number of machines that train at once."""
    return max(USUAL_TRAINERS, rules.init_min_members)


def plan_steps(state: State, trainers: Sequence[Member]) -> SharePlan:
    """Divide the next round among the fastest trainers."""
    rules = state.rules
    speeds = {m.peer: Fraction(1, estimate_cost(rules, m, 1).sample_us) for m in trainers}
    working = {slot.trainer for opened in state.open_rounds for slot in opened.slots}

    def rate(member: Member) -> Fraction:
        return speeds[member.peer] * (_REPLACING_SPEED if member.peer in working else 1)

    chosen = sorted(trainers, key=rate, reverse=True)[: count_trainers(rules)]
    summed = sum(speeds[member.peer] for member in chosen)
    wanted = round(state.sizing.growth * summed / max(speeds[member.peer] for member in chosen))

    def judge(plan: SharePlan) -> Fraction:
        time_us = max(share.samples / speeds[share.peer] for share in plan.list_shares(()))
        return min(_ENOUGH_USE, plan.proven_samples / time_us / summed)

    first = count_committed(state)
    sizes = {_fit(rules, first, wanted + added) for added in range(_MOST_ADDED_STEPS + 1)}
    # Of equally good plans, `max` returns the first, which is the shortest.
    return max((SharePlan(state, chosen, size, 1) for size in sorted(sizes)), key=judge)


def choose_bits(state: State, slots: Sequence[Slot]) -> int:
    """Return the bits of the next round, which has these slots."""
    rules = state.rules
    end = count_committed(state) + count_budgeted(slots)
    is_sync = any(end % interval == 0 for interval in (*rules.sync_steps, rules.total_samples))
    return max(SYNC_BITS, state.sizing.bits) if is_sync else state.sizing.bits


def find_first_step(state: State, opened: OpenRound) -> int:
    """Return the steps before an open round, if those in flight are accepted."""
    earlier = (each for each in state.open_rounds if each.round < opened.round)
    return state.trained_samples + sum(count_budgeted(each.slots) for each in earlier)


def is_longest(state: State, opened: OpenRound) -> bool:
    """Return True if no growth would have made an open round longer."""
    rules = state.rules
    return opened.samples >= _fit(rules, find_first_step(state, opened), rules.total_samples)


def _fit(rules: Rules, first: int, wanted: int) -> int:
    """Return the size of a round that follows `first` steps: `wanted`, or else fewer."""
    size = min(wanted, max(count_trainers(rules), rules.total_samples // FEWEST_ROUNDS))
    left = rules.total_samples - first
    until_sync = min((interval - first % interval for interval in rules.sync_steps), default=left)
    if until_sync < left:
        # Equal rounds, since a short last one would not hide the exchange of the one before.
        return ceil_div(until_sync, ceil_div(until_sync, size))
    return min(size, left)
