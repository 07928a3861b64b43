"""What one decided block changed, and what was sent, as events and as lines for a person."""

from __future__ import annotations

import asyncio
import os
import shlex
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict
from itertools import count
from pathlib import Path
from typing import Any, Literal

from psyche_p2p import events
from psyche_p2p.config import RunConfig
from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.audits import has_auditor
from psyche_p2p.coordinator.misconduct import find_misconduct
from psyche_p2p.errors import StorageError
from psyche_p2p.files import write_atomically
from psyche_p2p.ids import PeerId, RoundIndex, Tier, short_id
from psyche_p2p.log import get_logger
from psyche_p2p.model.spec.tokenizer_files import are_for_chats, read_companions
from psyche_p2p.net.libp2p.daemon import Daemon
from psyche_p2p.net.traffic import TrafficMeter
from psyche_p2p.observe.model_card import CARD_FILE, describe_model
from psyche_p2p.observe.run_history import RunHistory
from psyche_p2p.text import show_duration
from psyche_p2p.wire import Block, Phase, Role
from psyche_p2p.wire.records import Member, MemberStatus
from psyche_p2p.wire.requests import LossReport

_What = Literal["admitted", "dropped", "ejected", "withdrew"]
_LEAVING: dict[MemberStatus, tuple[_What, str]] = {
    MemberStatus.DROPPED: ("dropped", "missed too many rounds"),
    MemberStatus.EJECTED: ("ejected", "proven misconduct, or the owner's word"),
    MemberStatus.WITHDRAWN: ("withdrew", "asked to leave"),
}
_TRAFFIC_S, _LOOKS_A_REPORT = 1.0, 5
_NAMED = 5
_log = get_logger(__name__)


def report_step(before: State, after: State, block: Block) -> Iterator[events.Event]:
    """Everything a block changed that people and supervisors care about."""
    yield from find_misconduct(before, after, block)
    yield from _changes(before, after)


def phase_event(state: State) -> events.PhaseEntered:
    return events.PhaseEntered(state.phase.name, state.epoch, state.height)


def standing_event(state: State) -> events.MembersListed:
    """Who is in the run, and what each does for it."""
    members = state.active_members
    slots = state.open_rounds[-1].slots if state.open_rounds else ()
    samples = {slot.trainer: slot.batch.size for slot in slots}
    earned = {one.peer: one.points + one.epoch_points for one in state.accounts}
    return events.MembersListed(
        peers=tuple(one.peer for one in members),
        names=tuple(one.join.name for one in members),
        tiers=tuple(one.join.tier if Role.TRAINER in one.join.roles else -1 for one in members),
        devices=tuple(one.join.capabilities.device for one in members),
        tokens_per_s=tuple(one.tokens_per_s for one in members),
        samples=tuple(samples.get(one.peer, 0) for one in members),
        points=tuple(earned.get(one.peer, 0) for one in members),
    )


def report_losses(course: RunHistory) -> tuple[LossReport, ...]:
    """The newest losses that a peer knows of, for visitors of its run."""
    curves = [(None, course.loss), *((Tier(tier), one) for tier, one in course.heldout.items())]
    newest = ((tier, curve.last) for tier, curve in curves)
    return tuple(LossReport(tier, RoundIndex(one.round), one.loss) for tier, one in newest if one)


async def report_traffic(daemon: Daemon, emit: Callable[[events.Event], None]) -> None:
    """Say now and then how much we and our daemon sent and received, and when cancelled."""
    meter = TrafficMeter()
    try:
        for looks in count(1):
            await asyncio.sleep(_TRAFFIC_S)
            meter.look(pid for pid in (os.getpid(), daemon.pid) if pid is not None)
            if looks % _LOOKS_A_REPORT == 0:
                emit(events.Traffic(meter.sent_bytes, meter.received_bytes))
    finally:
        emit(events.Traffic(meter.sent_bytes, meter.received_bytes))


def _changes(before: State, after: State) -> Iterator[events.Event]:
    if after.closed_count > before.closed_count:
        yield _round_closed(before, after)
    if after.param_round > before.param_round or after.param_roots != before.param_roots:
        roots = tuple(root.hex() for root in after.param_roots)
        yield events.RootAgreed(after.param_round, roots)
    yield from _membership(before, after)
    yield from _probation(before, after)
    if after.phase is not before.phase:
        yield phase_event(after)
    # every so many rounds that it takes the same room a round in large runs and in small ones
    is_time = after.closed_count % max(1, len(after.active_members)) == 0
    has_closed = after.closed_count > before.closed_count
    if (has_closed and is_time) or after.phase is not before.phase:
        yield standing_event(after)


def _round_closed(before: State, after: State) -> events.RoundClosed:
    closed, opened = after.closed_rounds[-1], before.open_rounds[0]
    accepted = tuple(one.trainer for one in closed.accepted)
    delivered = {*accepted, *(update.trainer for update in closed.probation)}
    return events.RoundClosed(
        round=closed.round,
        height=after.height,
        accepted=len(accepted),
        slots=len(opened.slots),
        trainers=accepted,
        missed=tuple(slot.trainer for slot in opened.slots if slot.trainer not in delivered),
    )


def _membership(before: State, after: State) -> Iterator[events.MemberChanged]:
    known = {one.peer: one.status for one in before.members}
    is_new_epoch = before.phase is Phase.WARMUP and after.phase is Phase.TRAIN
    for one in after.members:
        was = known.get(one.peer)
        if one.status is MemberStatus.ACTIVE and is_new_epoch and was is not MemberStatus.ACTIVE:
            yield events.MemberChanged(one.peer, "admitted", f"epoch {after.epoch}")
        elif one.status is not MemberStatus.ACTIVE and was not in (None, one.status):
            yield events.MemberChanged(one.peer, *_LEAVING[one.status])
    if is_new_epoch:
        entered = {one.peer for one in after.members}
        for peer, was in known.items():
            if was is MemberStatus.ACTIVE and peer not in entered:
                reason = f"was not ready when epoch {after.epoch} began"
                yield events.MemberChanged(peer, "dropped", reason)
    waiting = {one.peer for one in (*after.applicants, *after.entrants)}
    for peer in (one.peer for one in after.accounts if one.is_banned):
        earlier = before.find_account(peer)
        is_banned_now = earlier is None or not earlier.is_banned
        if is_banned_now and peer not in known and peer not in waiting:
            yield events.MemberChanged(peer, *_LEAVING[MemberStatus.EJECTED])


def _probation(before: State, after: State) -> Iterator[events.MemberChanged]:
    """Announce each active member that begins or ends its probation with this block."""
    was_active = {member.peer for member in before.active_members}
    for member in after.active_members:
        was_on_probation = member.peer in was_active and before.is_on_probation(member.peer)
        if after.is_on_probation(member.peer) and not was_on_probation:
            yield events.MemberChanged(member.peer, "on probation", _probation_terms(after, member))
        elif was_on_probation and not after.is_on_probation(member.peer):
            reason = "invited" if after.is_trusted(member.peer) else "it passed its audit"
            yield events.MemberChanged(member.peer, "left probation", reason)


def _probation_terms(state: State, member: Member) -> str:
    if Role.TRAINER in member.join.roles and has_auditor(state, member):
        rounds = state.rules.min_probation_rounds
        return f"its updates count once a voter has audited {rounds} or more rounds of its turn"
    if state.rules.owner is None:
        return "no voter can audit it, so its work will not count; it must be in members.allowlist"
    invite = f"psyche-peer run invite {member.peer}"
    return f"no voter can audit it, so its work counts only after the owner runs: {invite}"


def say_event(event: events.Event, course: RunHistory) -> None:
    """The line for a person, of what a person should know; `course` is the run until then."""
    match event:
        case events.RoundClosed():
            _log.info("round closed", **_describe_round(event, course))
        case events.RootAgreed():
            _log.debug("root agreed", rounds=event.param_round, root=event.roots[-1][:16])
        case events.DistillStatsMeasured():
            _log.info("distillation stats", **asdict(event))
        case events.MemberChanged():
            _log.info(f"member {event.what}", peer=short_id(event.peer), reason=event.reason)
        case events.JoinRefused():
            _log.warning("a join is refused", peer=event.peer, reason=event.reason)
        case events.PeerFaulted():
            _log.warning("a peer is at fault", peer=event.peer, reason=event.reason)
        case events.Audited():
            peer, rounds = short_id(event.peer), f"{event.first_round}+{event.rounds}"
            _log.info("work done again", peer=peer, rounds=rounds, found=event.verdict)
        case events.UpdateExcluded():
            peers = ",".join(map(short_id, event.trainers))
            _log.warning("votes that do not count", round=event.round, trainers=peers)
        case events.Diverged():
            _log.error(
                "our parameters are not the run's: taking the others'",
                rounds=event.param_round,
                ours=event.ours[:16],
                theirs=event.theirs[:16],
            )
        case events.PhaseEntered():
            _log.info("phase", phase=event.phase, epoch=event.epoch, height=event.height)
        case _:
            pass


def _describe_round(closed: events.RoundClosed, course: RunHistory) -> dict[str, Any]:
    fields: dict[str, Any] = {"round": closed.round, "accepted": closed.accepted}
    if closed.missed:
        fields["missed"] = ",".join(map(short_id, closed.missed))
    if course.loss.last is not None and course.loss.last.round == closed.round:
        fields["loss"] = round(course.loss.last.loss, 3)
    if course.seconds_left is not None:
        fields["left"] = show_duration(course.seconds_left)
    return fields


def what_is_missing(state: State, awaited: Sequence[PeerId]) -> str | None:
    """Why the run stands still; None if nothing but a little time is missing.

    `awaited` are voters who are away, some of whom are needed.
    """
    if awaited:
        names = {one.peer: one.join.name for one in state.members}
        who = ", ".join(names.get(peer) or short_id(peer) for peer in awaited[:_NAMED])
        more = f" and {len(awaited) - _NAMED} more" if len(awaited) > _NAMED else ""
        return f"nothing can be decided before more of these are back: {who}{more}"
    if state.phase is Phase.PAUSED:
        return "the owner has paused the run"
    if state.phase is not Phase.WAITING_FOR_MEMBERS or state.enough_since_ms is not None:
        return None
    ready, needed = len(state.applicants), state.fewest_applicants
    if ready < needed:
        key = "min_members" if state.epoch else "init_min_members"
        return f"{ready} of {needed} peers are ready (members.{key})"
    if any(state.is_keeper(applicant.join) for applicant in state.applicants):
        return "every trainer here is on probation: the run waits for an invited or voting trainer"
    tier = state.largest_known_tier
    return f"nobody here trains tier {tier}, the largest model there is: start a peer with it"


def write_card(folder: Path, config: RunConfig, course: RunHistory, param_round: int) -> None:
    """Let a checkpoint say what it is; one without a card is as good."""
    card = describe_model(config, course, param_round)
    try:
        write_atomically(folder / CARD_FILE, card.encode())
    except StorageError as error:
        _log.warning("a checkpoint has no model card", cause=str(error))


def find_trial(folder: Path) -> str:
    """The command with which a person tries a checkpoint."""
    is_for_chats = are_for_chats(read_companions(folder))
    words = "--chat" if is_for_chats else '--prompt "Once upon a time"'
    return f"psyche-peer generate --checkpoint {shlex.quote(str(folder))} {words}"
