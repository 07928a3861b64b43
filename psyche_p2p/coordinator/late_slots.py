"""Late slots: work in the open rounds for a trainer that has just entered, or is back.

With overlap, the next round to open closes only two to three rounds from now. So such a trainer
gets a slot in the open ones, which it can finish at the same time as the others.

A late slot is appended, so every statement about the round's other slots stays valid. The round's
learning rate, groups and lookahead stay as they are, since trainers have begun with them.
"""

from dataclasses import replace

from psyche_p2p.common.ids import BatchInterval, PeerId
from psyche_p2p.coordinator.assignment import bound_faulty_trainers, trainers_of
from psyche_p2p.coordinator.membership import with_members
from psyche_p2p.coordinator.shares import SharePlan, list_sharing
from psyche_p2p.coordinator.state.budget import count_unassigned, deal_samples
from psyche_p2p.coordinator.state.replicated import State
from psyche_p2p.wire.records import Member, OpenRound, Slot

_LEAST_TIME_DIVISOR = 8
"""With less than the round's training time divided by this, an update is not worth its upload."""


def add_late_slots(before: State, state: State) -> State:
    """Give slots to the trainers that the commands of one block have let in, or brought back."""
    # A student's slot needs targets, and its teacher has planned its work for the round already.
    if not before.open_rounds or state.rules.has_teachers:
        return state
    known = {voter.peer for voter in before.active_voters}
    for member in trainers_of(state.active_voters):
        if member.peer not in known:
            state = _add_slots(state, member, has_weights=not before.is_absent(member.peer))
    return state


def _add_slots(state: State, member: Member, *, has_weights: bool) -> State:
    """Give one trainer its slots. Only an entrant has signed that it holds the weights."""
    had_slot = any(_has_slot(opened, member.peer) for opened in state.open_rounds)
    for place, opened in enumerate(state.open_rounds):
        time_ms = _find_time_left_ms(state, opened, has_weights=has_weights)
        if _may_extend(state, place, member.peer) and _is_worth_it(opened, time_ms):
            state = _add_slot(state, place, member, time_ms)
    first = next((each for each in state.open_rounds if _has_slot(each, member.peer)), None)
    if first is None or had_slot:
        return state
    if not has_weights:  # it has been silent only while it had no work, so rounds wait for it
        member = replace(member, silent_rounds=0)
    if member.allowance is not None and member.allowance.round > first.round:
        member = replace(member, allowance=replace(member.allowance, round=first.round))
    return with_members(state, {member.peer: member})


def _has_slot(opened: OpenRound, peer: PeerId) -> bool:
    return any(slot.trainer == peer for slot in opened.slots)


def _may_extend(state: State, place: int, peer: PeerId) -> bool:
    """Return True if the open round at this place may get a slot for this peer."""
    opened = state.open_rounds[place]
    is_sealed = place == 0 and state.sealed is not None
    # A trainer works on its rounds in order, and may have begun the later one.
    is_busy = any(_has_slot(later, peer) for later in state.open_rounds[place:])
    # The first round's slots also divide the evaluation of the initial weights.
    is_first = opened.round == state.rules.first_round
    has_room = len(opened.slots) < state.rules.max_members and count_unassigned(state) > 0
    return has_room and not (is_sealed or is_busy or is_first)


def _find_time_left_ms(state: State, opened: OpenRound, *, has_weights: bool) -> int:
    """Return the training time that remains until a round's other trainers should be done."""
    early_steps = 0 if opened.lookahead is None else opened.lookahead.early_steps
    after_close_ms = opened.planned_ms * (opened.local_steps - early_steps) // opened.local_steps
    head_age_ms = state.time_ms - state.head_since_ms
    if opened.round == state.closed_count:
        return after_close_ms - head_age_ms if has_weights else 0
    # A round gets longer than usual at once when a fast trainer leaves.
    head_ms = max(state.usual_round_ms, state.open_rounds[0].planned_ms)
    until_close_ms = max(0, head_ms - head_age_ms) if has_weights else 0
    return min(opened.planned_ms, until_close_ms + after_close_ms)


def _is_worth_it(opened: OpenRound, time_ms: int) -> bool:
    return 0 < opened.planned_ms <= _LEAST_TIME_DIVISOR * time_ms


def _add_slot(state: State, place: int, member: Member, time_ms: int) -> State:
    """Append a slot that fits this time, and is no larger than a share of a new such round.

    Both bounds use the capped speed, so coming late earns no more weight than being there.
    """
    opened = state.open_rounds[place]
    # A round at the budget's end has fewer samples than planned.
    round_samples = min(opened.samples, sum(slot.batch.size for slot in opened.slots))
    plan = SharePlan(state, list_sharing(state), round_samples, opened.local_steps)
    samples = plan.fit_share(member, time_ms)
    if not samples:
        return state
    join = member.join
    planned = Slot(BatchInterval(0, samples), member.peer, join.tier, None, helper=join.helper)
    state, dealt = deal_samples(state, [planned], earlier_slots=len(opened.slots))
    slots = (*opened.slots, *dealt)
    fault_bound = max(opened.fault_bound, bound_faulty_trainers(state, slots))
    rounds = list(state.open_rounds)
    rounds[place] = replace(opened, slots=slots, fault_bound=fault_bound)
    return replace(state, open_rounds=tuple(rounds))
