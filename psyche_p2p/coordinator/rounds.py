"""Closing a round: check what was said, accept, credit, drop who is gone, open the next or drain.

A contribution is delivered when a quorum of the round's committee holds it. Whoever committed to
two for one batch has delivered none. Of two with equal payloads the later slot's neither counts nor
is paid; both were delivered, or a copier could have the author dropped. Nor does work count
that builds on work which the log does not have: nobody could audit it.

Only trusted trainers decide when a round may close. Work on probation is kept for its audit alone.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import chain

from psyche_p2p.coordinator.assignment import (
    choose_stretch,
    open_rounds,
    require_next_learning_rate,
    trainers_of,
)
from psyche_p2p.coordinator.audits import draw_audits, draw_probation_audits
from psyche_p2p.coordinator.committee import get_present
from psyche_p2p.coordinator.epochs import enter_cooldown
from psyche_p2p.coordinator.membership import (
    POINTS_PER_ATTESTED_BATCH,
    contribution_points,
    credit,
    eject,
    with_members,
)
from psyche_p2p.coordinator.refusals import commitment_of, excused_slots, require_refused
from psyche_p2p.coordinator.state.quorum import compute_quorum
from psyche_p2p.coordinator.state.replicated import State, count_known, find_agreed
from psyche_p2p.coordinator.state.require import (
    is_last_voter,
    require_epoch,
    require_phase,
    require_rising,
)
from psyche_p2p.coordinator.state.rules import MAX_TRANSFER_PERCENT, find_size_fault
from psyche_p2p.coordinator.state.signed import Verify, require_signed, trust
from psyche_p2p.errors import Rejected
from psyche_p2p.ids import ParamRoot, PeerId, RoundIndex, short_id
from psyche_p2p.wire.commands import CloseRound, Contribution, Witnessing
from psyche_p2p.wire.messages import Attestation, AttestedBlob, Phase
from psyche_p2p.wire.records import ClosedRound, Delegation, Member, MemberStatus, OpenRound, Trust

WITNESS_PATIENCE = 4  # a silent witness is dropped after this many times max_missed_rounds
MAX_CLOSED_ROUNDS = 4
MOST_UNSETTLED = 64
"""Rounds without agreed parameters: later nobody might have the updates to recount them."""
_GRACE = 2  # stragglers are waited for this many times the usual duration of a round


def apply_close_round(state: State, command: CloseRound, verify: Verify) -> State:
    """Settle the oldest open round (docs/protocol.md, "Closing a round")."""
    opened, result = require_closable(state, command, verify)
    credited = _credit(state, opened, result)
    present = _drop_missing(_note_presence(credited, opened, result))
    settled = draw_audits(_settle(_eject_equivocators(present, result), opened, result))
    continued = _continue(settled, command, choose_stretch(state, result.transfer_percent))
    return draw_probation_audits(continued)


def require_closable(
    state: State, command: CloseRound, verify: Verify
) -> tuple[OpenRound, RoundResult]:
    """The round that this closes and what the command proves; Rejected unless it may be now."""
    require_phase(state, Phase.TRAIN)
    require_epoch(state, command.epoch)
    opened = _require_head(state, command)
    require_next_learning_rate(state, command.learning_rate_bits)
    result = check_close_round(state, opened, command, verify)
    reason = why_not_yet(state, opened, result, state.time_ms)
    if reason:
        raise Rejected(reason)
    return opened, result


def _require_head(state: State, command: CloseRound) -> OpenRound:
    head = state.head_round
    if head is None or head.round != command.round:
        expected = head.round if head else "none"
        raise Rejected(f"round {command.round} cannot be closed, {expected} is next")
    return head


def why_not_yet(state: State, opened: OpenRound, result: RoundResult, now_ms: int) -> str | None:
    """Why a round may not be closed with this result at this time; None if it may.

    It may at once when everything that can be expected has come: every batch of the trainers that
    were heard of in the last round, or of all if most were not. With half of all it may when the
    rest has had its time; at its deadline it may in any case. Students of a teacher whose targets
    are refused cannot train, and are not expected.
    """
    delivered = result.delivered
    elapsed_ms = now_ms - state.head_since_ms
    if elapsed_ms >= state.rules.max_round_ms:
        return None
    possible, expected = list_expected(state, opened, result.excused)
    arrived = sum(index in delivered for index in possible)
    if 2 * arrived < len(possible):
        return f"{arrived} of {len(possible)} batches have come, and the deadline has not"
    if all(index in delivered for index in expected):
        return None
    if elapsed_ms >= grace_ms(state, result.pace_ms):
        return None
    return "batches that can be expected have not come yet"


def list_expected(
    state: State, opened: OpenRound, excused: Collection[int]
) -> tuple[list[int], list[int]]:
    """Return the trusted slots that can be delivered, and the slots that a round waits for.

    An untrusted trainer is waited for, within the grace, only if it was heard of in its last round.
    """
    members = {member.peer: member for member in state.active_members}
    possible = [
        index
        for index, slot in enumerate(opened.slots)
        if slot.trainer in members and index not in excused
    ]
    heard = [index for index in possible if members[opened.slots[index].trainer].silent_rounds == 0]
    trusted = [index for index in possible if opened.slots[index].trust is Trust.TRUSTED]
    is_most_heard = 2 * len(set(heard).intersection(trusted)) >= len(trusted)
    return trusted, heard if is_most_heard else sorted({*heard, *trusted})


def grace_ms(state: State, pace_ms: int | None = None) -> int:
    """How old a round gets before half of its batches are enough.

    While nothing is known of earlier rounds the round's own pace counts, if that is.
    """
    usual = _GRACE * (state.usual_round_ms or pace_ms or 0)
    return min(usual, state.rules.max_round_ms) if usual else state.rules.max_round_ms


def due_times_ms(state: State) -> tuple[int, ...]:
    """When the head round may become due by the passing of time alone."""
    waits = sorted({grace_ms(state), state.rules.max_round_ms})
    return tuple(state.head_since_ms + wait for wait in waits)


# What the command proves


@dataclass(frozen=True, slots=True)
class RoundResult:
    """What a CloseRound proves."""

    delivered: dict[int, Contribution]
    """By slot, what a quorum holds: its trainer did its part, whatever others made of its work."""
    accepted: dict[int, Contribution]
    """Those of them that count and are paid: of equal payloads the first."""
    copies: dict[int, Contribution]
    """The later ones of equal payloads."""
    probation: dict[int, Contribution]
    """Those of trainers on probation."""
    attested: Counter[PeerId]
    """How many accepted contributions each included witness holds."""
    equivocators: tuple[PeerId, ...]
    """Trainers with two commitments to one batch."""
    param_roots: tuple[RoundIndex, tuple[ParamRoot, ...]] | None
    """The newest parameters that at each tier a quorum of those who hold it reached."""
    pace_ms: int | None
    """What the round needed without its slowest trainers; None if too few witnesses know."""
    transfer_percent: int | None
    """How long updates took to come, of the time of a usual batch; None likewise."""
    refused: frozenset[PeerId]
    """Teachers whose targets a quorum refuses."""
    excused: frozenset[int]
    """The slots of their students."""


def check_close_round(
    state: State, opened: OpenRound, command: CloseRound, verify: Verify
) -> RoundResult:
    """Check every statement in the command, then count them."""
    is_checked = verify is trust  # then nothing needs to be written down again
    _check_contributions(state, opened, command)
    if not is_checked:
        _require_committed(state, opened, command, verify)
    refused = require_refused(state, opened, command, verify)
    present = get_present(state, opened.committee)
    _check_witnessings(state, opened, command, present)
    if not is_checked:
        _require_attested(state, opened, command, verify)
    quorum = compute_quorum(len(present))
    equivocators = _equivocators(opened, command.contributions)
    able = {one.peer for one in state.members if one.status is not MemberStatus.EJECTED}
    able.difference_update(equivocators)
    votes = count_votes(command)
    delivered = {
        one.slot: one
        for index, one in enumerate(command.contributions)
        if votes[index] >= quorum and opened.slots[one.slot].trainer in able
    }
    auditable = _select_auditable(state, opened, delivered)
    on_probation = [slot for slot in auditable if opened.slots[slot].trust is Trust.PROBATION]
    probation = {slot: auditable.pop(slot) for slot in on_probation}
    accepted = _without_copies(auditable)
    return RoundResult(
        delivered=delivered,
        accepted=accepted,
        copies={slot: one for slot, one in auditable.items() if slot not in accepted},
        probation=probation,
        attested=_attested(opened, command, accepted),
        equivocators=equivocators,
        param_roots=_agreed_roots(state, opened, command.witnessings, present),
        pace_ms=_find_median(one.pace_ms for one in command.witnessings),
        transfer_percent=_find_median(one.transfer_percent for one in command.witnessings),
        refused=refused,
        excused=excused_slots(opened, refused),
    )


@lru_cache(maxsize=256)  # most witnesses of a round hold the same
def list_held(held: bytes) -> tuple[int, ...]:
    """The contributions that a Witnessing names, by their index: those whose bits are set."""
    return tuple(i for i in range(8 * len(held)) if held[i // 8] >> i % 8 & 1)


def encode_held(indices: Iterable[int], count: int) -> bytes:
    """The bits of a Witnessing: which of `count` contributions are held."""
    return sum(1 << index for index in indices).to_bytes((count + 7) // 8, "little")


def count_votes(command: CloseRound) -> Counter[int]:
    """How many witnesses hold each contribution, by its index."""
    return Counter(chain.from_iterable(list_held(one.held) for one in command.witnessings))


def _check_contributions(state: State, opened: OpenRound, command: CloseRound) -> None:
    order = [(one.slot, one.blob_hash, one.payload_hash) for one in command.contributions]
    require_rising(order, "contributions")
    for one in command.contributions:
        if one.slot >= len(opened.slots):
            raise Rejected(f"slot {one.slot} of {len(opened.slots)} does not exist")
        fault = find_size_fault(state.rules, one.size_bytes)
        if fault:
            raise Rejected(fault)


def _check_witnessings(
    state: State, opened: OpenRound, command: CloseRound, present: frozenset[PeerId]
) -> None:
    count = len(command.contributions)
    require_rising([one.witness for one in command.witnessings], "witnesses")
    root_counts = state.root_counts()
    for one in command.witnessings:
        if one.witness >= len(opened.committee):
            raise Rejected(f"witness {one.witness} of {len(opened.committee)} does not exist")
        witness = opened.committee[one.witness]
        if witness not in present:
            raise Rejected(f"{short_id(witness)} is no longer a member")
        if len(one.held) != (count + 7) // 8 or int.from_bytes(one.held, "little") >> count:
            raise Rejected(f"{short_id(witness)}'s bits are not those of {count} contributions")
        if one.param_round > state.closed_count:
            raise Rejected(f"{short_id(witness)} applied rounds that are not settled")
        if one.transfer_percent > MAX_TRANSFER_PERCENT:
            said = f"{short_id(witness)} says {one.transfer_percent}% of its line"
            raise Rejected(f"{said}, at most {MAX_TRANSFER_PERCENT}% are allowed")
        given, expected = len(one.param_roots), root_counts.get(witness, 0)
        if given != expected:
            raise Rejected(f"{given} param roots of {short_id(witness)}, its tier has {expected}")


def _require_committed(
    state: State, opened: OpenRound, command: CloseRound, verify: Verify
) -> None:
    """Write every commitment down again, and check that its slot's trainer signed it."""
    for one in command.contributions:
        commitment = commitment_of(command.epoch, opened, one)
        trainer = opened.slots[one.slot].trainer
        require_signed(verify, state.genesis, trainer, commitment, one.signature)


def _require_attested(state: State, opened: OpenRound, command: CloseRound, verify: Verify) -> None:
    """Write every attestation down again, and check that its witness signed it."""
    blobs = [_attested_blob(opened, one) for one in command.contributions]
    attestations: dict[object, Attestation] = {}  # most witnesses say the same
    for one in command.witnessings:
        held = tuple(blobs[index] for index in list_held(one.held))
        attestation = attestations.setdefault(
            (one.held, one.param_round, one.param_roots, one.pace_ms, one.transfer_percent),
            Attestation(
                epoch=command.epoch,
                round=opened.round,
                blobs=held,
                param_round=one.param_round,
                param_roots=one.param_roots,
                pace_ms=one.pace_ms,
                transfer_percent=one.transfer_percent,
            ),
        )
        witness = opened.committee[one.witness]
        require_signed(verify, state.genesis, witness, attestation, one.signature)


def _attested_blob(opened: OpenRound, one: Contribution) -> AttestedBlob:
    slot = opened.slots[one.slot]
    return AttestedBlob(slot.batch, slot.trainer, one.blob_hash, one.payload_hash)


def _equivocators(opened: OpenRound, contributions: Sequence[Contribution]) -> tuple[PeerId, ...]:
    by_slot = Counter(one.slot for one in contributions)
    return tuple(opened.slots[slot].trainer for slot, count in by_slot.items() if count > 1)


def _select_auditable(
    state: State, opened: OpenRound, delivered: dict[int, Contribution]
) -> dict[int, Contribution]:
    """All but what builds on work that the round before was closed without."""
    known = {one.trainer for closed in state.closed_rounds[-1:] for one in closed.work}
    return {
        slot: one
        for slot, one in delivered.items()
        if not one.needs_previous or opened.slots[slot].trainer in known
    }


def _without_copies(delivered: dict[int, Contribution]) -> dict[int, Contribution]:
    """Slots stand in the round's rendezvous order: the first of equal payloads stays."""
    seen: set[bytes] = set()
    accepted = {}
    for slot in sorted(delivered):
        payload = delivered[slot].payload_hash
        if payload not in seen:
            seen.add(payload)
            accepted[slot] = delivered[slot]
    return accepted


def _attested(
    opened: OpenRound, command: CloseRound, accepted: dict[int, Contribution]
) -> Counter[PeerId]:
    counted = {
        index for index, one in enumerate(command.contributions) if accepted.get(one.slot) is one
    }
    return Counter(
        {
            opened.committee[one.witness]: len(counted.intersection(list_held(one.held)))
            for one in command.witnessings
        }
    )


def _agreed_roots(
    state: State,
    opened: OpenRound,
    witnessings: Sequence[Witnessing],
    present: frozenset[PeerId],
) -> tuple[RoundIndex, tuple[ParamRoot, ...]] | None:
    """What the present witnesses agree on, tier by tier, each tier with the quorum of its holders.

    A tier that was known, and that no witness of this round holds, is not settled by this round.
    """
    holders = state.holders_among(present.intersection(one.peer for one in state.vouchers))
    if any(not holders[place] for place in range(count_known(state.param_roots))):
        return None
    reached: dict[RoundIndex, dict[PeerId, tuple[ParamRoot, ...]]] = defaultdict(dict)
    for one in witnessings:
        reached[one.param_round][opened.committee[one.witness]] = one.param_roots
    for param_round in sorted(reached, reverse=True):
        agreed = find_agreed(reached[param_round], holders)
        if agreed is not None:
            return param_round, agreed
    return None


def _find_median(measured: Iterable[int]) -> int | None:
    """The lower median of what witnesses measured: within what honest ones did."""
    known = sorted(one or math.inf for one in measured)
    median = known[(len(known) - 1) // 2] if known else math.inf
    return None if median == math.inf else int(median)


def count_awaited(opened: OpenRound) -> int:
    """Return how many trusted updates of a round arrive even if f trainers withhold theirs."""
    return sum(slot.trust is Trust.TRUSTED for slot in opened.slots) - opened.fault_bound


# What follows from it


def _credit(state: State, opened: OpenRound, result: RoundResult) -> State:
    earned: Counter[PeerId] = Counter()
    for slot_index in result.accepted:
        slot = opened.slots[slot_index]
        earned[slot.trainer] += contribution_points(state.rules, slot.batch.size, slot.tier)
    for witness, count in result.attested.items():
        earned[witness] += count * POINTS_PER_ATTESTED_BATCH
    return credit(state, earned)


def _note_presence(state: State, opened: OpenRound, result: RoundResult) -> State:
    """Count misses and silences, and measure speed."""
    had_time = state.time_ms - state.head_since_ms >= grace_ms(state, result.pace_ms)
    updated = {
        member.peer: _after_round(member, opened, result, had_time=had_time)
        for member in state.participants
    }
    return with_members(state, updated)


def _after_round(
    member: Member, opened: OpenRound, result: RoundResult, *, had_time: bool
) -> Member:
    """A member after a round. Who was heard of misses it only if it had its time.

    A teacher whose targets were refused has missed it, whatever else it did.
    """
    mine = [i for i, slot in enumerate(opened.slots) if slot.trainer == member.peer]
    delivered = [result.delivered[i] for i in mine if i in result.delivered]
    slots = [i for i in mine if i not in result.excused]
    is_heard = bool(delivered) or member.peer in result.attested
    missed = member.missed_rounds
    if delivered:
        speed = delivered[0].tokens_per_s or member.tokens_per_s
        member = replace(member, missed_rounds=0, tokens_per_s=speed)
    elif slots and (had_time or not is_heard):
        member = replace(member, missed_rounds=missed + 1)
    if any(index in result.probation for index in mine):
        member = replace(member, probation_rounds=member.probation_rounds + 1)
    if member.peer in result.refused:
        member = replace(member, missed_rounds=missed + 1)
    if is_heard:
        return replace(member, silent_rounds=0, is_late=False)
    if slots or member.peer in opened.committee:
        return replace(member, silent_rounds=member.silent_rounds + 1)
    return member


def _drop_missing(state: State) -> State:
    """Take no more work from members that do none, but not from every voter: a log needs one.

    They keep their votes until they are silent for long (`State.voters`).

    Nor the last who hold the largest model, or a storm of two rounds could cost the run its
    parameters: the end of the epoch waits for them, or for their word that they leave.
    """
    most = state.rules.max_missed_rounds
    gone = {
        member.peer: replace(member, status=MemberStatus.DROPPED)
        for member in state.active_members
        if member.missed_rounds >= most or member.silent_rounds >= WITNESS_PATIENCE * most
    }
    voters = {one.peer for one in state.active_voters}
    if voters <= gone.keys() and not state.rules.authorities:
        gone = {peer: member for peer, member in gone.items() if peer not in voters}
    keepers = {one.peer for one in state.active_members if state.is_keeper(one.join)}
    keepers = set(filter(state.is_trusted, keepers)) or keepers
    if keepers <= gone.keys():
        gone = {peer: member for peer, member in gone.items() if peer not in keepers}
    return with_members(state, gone)


def _eject_equivocators(state: State, result: RoundResult) -> State:
    """Eject those who are still there to be ejected."""
    for peer in result.equivocators:
        account = state.find_account(peer)
        if account is not None and not account.is_banned and not is_last_voter(state, peer):
            state = eject(state, peer)
    return state


def _settle(state: State, opened: OpenRound, result: RoundResult) -> State:
    """Close the head round and note what is known of the parameters and of the pace."""
    closed = (*state.closed_rounds, _closed_round(state, opened, result))
    param_round, param_roots = state.param_round, state.param_roots
    if result.param_roots is not None and result.param_roots[0] > param_round:
        param_round, param_roots = result.param_roots
    return replace(
        state,
        open_rounds=state.open_rounds[1:],
        closed_rounds=closed[-MAX_CLOSED_ROUNDS:],
        param_round=param_round,
        param_roots=param_roots,
        usual_round_ms=_usual(state, result),
        head_since_ms=state.time_ms,
    )


def _closed_round(state: State, opened: OpenRound, result: RoundResult) -> ClosedRound:
    accepted, copies, probation = (
        tuple(_attested_blob(opened, by_slot[slot]) for slot in sorted(by_slot))
        for by_slot in (result.accepted, result.copies, result.probation)
    )
    slots = (opened.slots[index] for index in sorted(result.accepted))
    unproven = tuple(slot.trainer for slot in slots if slot.trust is Trust.UNPROVEN)
    delegates = filter(state.is_delegate, (slot.trainer for slot in opened.slots))
    return ClosedRound(
        opened.round,
        opened.learning_rate_bits,
        opened.stretch,
        accepted,
        copies,
        opened.fault_bound,
        unproven,
        probation,
        tuple(Delegation(peer, state.principal_of(peer)) for peer in delegates),
    )


def _usual(state: State, result: RoundResult) -> int:
    """The usual duration of a round, without what its slowest trainers took longer.

    Or a single one that always comes in the last moment would make each round longer than the last.
    Nor is a round shorter that was half done when the one before it was closed late.

    A round that used up its grace before most updates had come may mean that everything has become
    slower: the next grace is a quarter longer than this round, or the slower half would be dropped
    without ever having had time.

    Before an epoch's first round trainers measure and save the model, which no other round waits
    for: it makes the usual time longer by a quarter at most.
    """
    usual, is_first = state.usual_round_ms, state.head_since_ms == state.epoch_since_ms
    learnt = _learn_usual(usual, max(1, state.time_ms - state.head_since_ms), result)
    return min(learnt, 5 * usual // 4) if usual and is_first else learnt


def _learn_usual(usual: int, took_ms: int, result: RoundResult) -> int:
    if result.pace_ms is not None:
        pace_ms = min(result.pace_ms, max(usual, took_ms))
        return (3 * usual + pace_ms) // 4 if usual else pace_ms
    return 5 * took_ms // 8 if usual and took_ms >= _GRACE * usual else usual


def _continue(state: State, command: CloseRound, stretch: int) -> State:
    """Open the next round, or settle those still open and cool down: none is ever dropped."""
    ending = replace(state, is_ending=state.is_ending or _must_end(state))
    if not ending.is_ending and command.learning_rate_bits is not None:
        return open_rounds(ending, (command.learning_rate_bits,), stretch)
    return ending if ending.open_rounds else enter_cooldown(ending)


def _must_end(state: State) -> bool:
    """Every way an epoch can end but the end of the run, which opens no more rounds."""
    return (
        state.is_pause_pending
        or len(state.active_members) < state.rules.min_members
        or not any(state.is_keeper(one.join) for one in state.active_members)
        or not any(state.is_trusted(member.peer) for member in trainers_of(state.active_members))
        or state.time_ms - state.epoch_since_ms >= state.rules.epoch_ms
        or state.closed_count - state.param_round >= MOST_UNSETTLED
    )
