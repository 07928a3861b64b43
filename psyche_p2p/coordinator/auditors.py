"""Choosing an auditor among machines of unequal speed (docs/concepts/audits.md).

An auditor *keeps up* if it can replay the trainer's largest batch in the time of two rounds, so it
has about half the trainer's speed or more. The batch comes from the log, so a trainer's claim has
no part in this. An auditor's speed is a claim, so one draw in four ignores it.

An auditor that does not keep up replays fewer rounds, and is paused: it gets no slot meanwhile. So
is a *light* one, with under half of the largest batch, whose audit would hold up the heavier ones.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from fractions import Fraction
from math import ceil

from psyche_p2p.coordinator.membership import with_members
from psyche_p2p.coordinator.shares import estimate_cost
from psyche_p2p.coordinator.state.quorum import max_faulty
from psyche_p2p.coordinator.state.replicated import State
from psyche_p2p.hashing import hash_parts
from psyche_p2p.wire.messages import Role
from psyche_p2p.wire.records import Audit, Member

AUDIT_INTERVALS = 5
"""Audit intervals for which an audit stays open. Trainers keep that much history."""
_MAX_SLOWDOWN = 2
_OPEN_DRAWS = 4
_PAUSE_MARGIN = Fraction(5, 4)


@dataclass(frozen=True, slots=True)
class Appointment:
    """An auditor, the number of rounds that it replays, and the rounds for which it is paused."""

    auditor: Member
    replays: int
    pause: int
    keeps_up: bool


def appoint(state: State, candidates: Iterable[Member], audit: Audit) -> Appointment | None:
    """Appoint the first candidate that keeps up, or else the first that may pause, or a heavy one.

    The candidates come in random order. Those that are paused already are skipped.
    """
    is_open = hash_parts("open draw", state.seed, audit.peer.encode())[0] % _OPEN_DRAWS == 0
    slow: list[Appointment] = []
    for appointment in _list_appointments(state, candidates, audit):
        if appointment.keeps_up or (is_open and appointment.pause):
            return appointment
        slow.append(appointment)
    return max(slow, key=lambda appointment: appointment.pause > 0, default=None)


def with_pause(state: State, appointment: Appointment) -> State:
    """Pause the auditor, if its appointment says so, from the next round that opens."""
    if not appointment.pause:
        return state
    paused = replace(appointment.auditor, paused_until_round=state.next_round + appointment.pause)
    return with_members(state, {paused.peer: paused})


def record_batches(state: State, *, is_new_interval: bool) -> State:
    """Update each member's largest batch of the interval with the round that has just closed.

    A paused member keeps its figure, which stands for the samples that its pause takes away.
    """
    sizes = {blob.trainer: blob.batch.size for blob in state.closed_rounds[-1].work}
    changed = {}
    for member in state.members:
        earlier = 0 if is_new_interval and not _is_paused(state, member) else member.largest_batch
        largest = max(earlier, sizes.get(member.peer, 0))
        if largest != member.largest_batch:
            changed[member.peer] = replace(member, largest_batch=largest)
    return with_members(state, changed) if changed else state


def _list_appointments(
    state: State, candidates: Iterable[Member], audit: Audit
) -> Iterator[Appointment]:
    """Yield the possible appointments; none takes longer than an interval does at half speed."""
    heaviest = max(member.largest_batch for member in state.members)
    interval = state.rules.audit_interval_rounds
    for auditor in candidates:
        if _is_paused(state, auditor):
            continue
        slowdown = _estimate_slowdown(state, auditor, audit.samples)
        keeps_up = slowdown <= _MAX_SLOWDOWN
        affordable = interval if keeps_up else max(1, _MAX_SLOWDOWN * interval // slowdown)
        replays = min(audit.replays, affordable)
        duration = replays * slowdown
        is_light = 2 * auditor.largest_batch < heaviest
        holds_up = is_light and auditor.largest_batch > 0 and 2 * duration >= 1
        if (holds_up or not keeps_up) and _may_pause(state, auditor):
            pause = min(ceil(_PAUSE_MARGIN * duration), AUDIT_INTERVALS * interval)
            yield Appointment(auditor, replays, pause, keeps_up)
        elif keeps_up or not is_light:
            yield Appointment(auditor, replays, 0, keeps_up)


def _estimate_slowdown(state: State, auditor: Member, samples: int) -> Fraction:
    """Return the rounds that pass while an auditor replays a batch; 0 if speeds play no part."""
    round_ms = max([state.usual_round_ms, *(opened.planned_ms for opened in state.open_rounds)])
    has_speed = auditor.tokens_per_s or auditor.join.capabilities.tokens_per_s
    if state.rules.has_equal_batches or not round_ms or not has_speed:
        return Fraction(0)
    cost = estimate_cost(state.rules, auditor, state.local_steps)
    return Fraction(cost.compute_time_us(samples), 1000 * round_ms)


def _is_paused(state: State, member: Member) -> bool:
    return member.paused_until_round > state.next_round


def _may_pause(state: State, auditor: Member) -> bool:
    """Return True if the run can do without this auditor, in addition to those that are paused.

    They may have a third of the samples. Since a false claim can make any honest trainer look
    small, they are also fewer than a third of the trainers, or one.
    """
    trainers = [member for member in state.active_members if Role.TRAINER in member.join.roles]
    paused = [auditor, *(member for member in trainers if _is_paused(state, member))]
    lost, total = (sum(member.largest_batch for member in group) for group in (paused, trainers))
    return 3 * lost <= total and len(paused) <= max(1, max_faulty(len(trainers)))
