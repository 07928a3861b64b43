"""Making the next block: which commands are due, when to look again, and the block itself.

What is due follows from the state, what a peer has heard, and its clock; different peers may see
different things due, and agreement chooses. Every command returned here applies to the state.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import chain

from psyche_p2p.coordinator.assignment import first_round_count, learning_rates, rounds_left
from psyche_p2p.coordinator.audits import make_judgements
from psyche_p2p.coordinator.blocks import (
    AnyCommand,
    encode_command,
    next_seed,
    seed_message,
)
from psyche_p2p.coordinator.committee import get_present, rank
from psyche_p2p.coordinator.epochs import (
    count_late_places,
    list_late,
    ready_statement,
    warm_statement,
)
from psyche_p2p.coordinator.final_roots import make_close_epoch
from psyche_p2p.coordinator.membership import is_anybody_new
from psyche_p2p.coordinator.mempool import HeldBlob, Statements, list_held_blobs
from psyche_p2p.coordinator.refusals import MAX_REFUSED, contribution_of, find_refused
from psyche_p2p.coordinator.rounds import due_times_ms as round_due_times_ms
from psyche_p2p.coordinator.rounds import (
    require_closable,
)
from psyche_p2p.coordinator.state.replicated import State, state_root
from psyche_p2p.coordinator.state.rules import (
    MAX_CONTRIBUTIONS,
    MAX_TRANSFER_PERCENT,
    find_size_fault,
)
from psyche_p2p.coordinator.state.signed import Sign, Signed, latest_by_sender, trust
from psyche_p2p.coordinator.transition import apply_command, run_block
from psyche_p2p.errors import Rejected
from psyche_p2p.hashing import DIGEST_BYTES
from psyche_p2p.identity import SEED_CONTEXT
from psyche_p2p.ids import (
    PUBLIC_KEY_BYTES,
    SIGNATURE_BYTES,
    Height,
    PeerId,
    SeedSignature,
    StateRoot,
    View,
)
from psyche_p2p.wire import commands as wire
from psyche_p2p.wire.messages import Attestation, AttestedBlob, Block, Commitment, Phase
from psyche_p2p.wire.records import OpenRound

REFUSED_AS_CONTRIBUTIONS = 11  # room that a refusal takes with the largest committee's signatures

DOOR_AFTER_MS = 2000
"""Shorter rounds end before newcomers could make use of it."""
_MAX_SIDE_COMMANDS = 64
_MAX_SIDE_BYTES = 4 * 1024  # twice: for what is urgent, and for joins
_LEAST_BYTES = PUBLIC_KEY_BYTES + SIGNATURE_BYTES  # every such command has both
_QUIET_PHASES = (Phase.WARMUP, Phase.TRAIN, Phase.COOLDOWN)


def due_commands(state: State, heard: Statements, now_ms: int) -> tuple[AnyCommand, ...]:
    """The commands of the block that is due now; none if none is due.

    Joins alone make a block due only if they bring somebody new, or if with them there are enough:
    the others ride along with what comes anyway. While rounds are open that is once in each that
    lasts, so that newcomers get the parameters while it does.
    """
    at_now = replace(state, time_ms=max(now_ms, state.time_ms))
    working, urgent = _take(at_now, _urgent(at_now, heard))
    main = _phase_command(working, heard)
    room = _MAX_SIDE_COMMANDS - len(urgent)
    joined, joins = _take(working, _joins(working, heard), room)
    if isinstance(main, wire.OpenEpoch) and not _applies(joined, main):
        joined, joins = working, []  # strangers take the places of those who were enough
    is_enough_now = working.enough_since_ms is None and joined.enough_since_ms is not None
    is_awaited = is_enough_now or is_anybody_new(state, joins)
    is_quiet = state.phase in _QUIET_PHASES and not is_door_open(state, now_ms)
    is_joining = is_awaited and not is_quiet
    if not urgent and main is None and not is_joining:
        return ()
    last = () if main is None else _with_latecomers(joined, main, heard)
    return (*urgent, *joins, *last)


def due_times_ms(state: State) -> tuple[int, ...]:
    """When something may become due by the passing of time alone, in rising order."""
    match state.phase:
        case Phase.WAITING_FOR_MEMBERS if state.enough_since_ms is not None:
            return (state.enough_since_ms + state.rules.waiting_extra_ms,)
        case Phase.WARMUP:
            return (state.phase_since_ms + state.rules.warmup_ms,)
        case Phase.TRAIN:
            return round_due_times_ms(state)
        case Phase.COOLDOWN:
            return (state.phase_since_ms + state.rules.cooldown_ms,)
        case _:
            return ()


def is_door_open(state: State, now_ms: int) -> bool:
    """Whether newcomers may have a block of their own: the first while a round lasts.

    Keys cost nothing, and this way they can at most double the length of the log.
    """
    is_first = state.time_ms == state.head_since_ms
    return state.phase is Phase.TRAIN and is_first and now_ms >= state.time_ms + DOOR_AFTER_MS


def build_block(
    state: State,
    view: View,
    proposer: PeerId,
    sign: Sign,
    commands: Sequence[AnyCommand],
    time_ms: int,
) -> Block:
    """The block with these commands; Rejected if one of them does not apply.

    Signatures inside the commands are not checked again: they come from opened envelopes.
    """
    height = Height(state.height + 1)
    signature = SeedSignature(sign(SEED_CONTEXT, seed_message(state.run_id, height, state.seed)))
    draft = Block(
        height=height,
        prev_hash=state.block_hash,
        view=view,
        proposer=proposer,
        time_ms=max(time_ms, state.time_ms),
        seed=next_seed(state.seed, signature),
        seed_signature=signature,
        commands=tuple(encode_command(command) for command in commands),
        state_root=StateRoot(bytes(DIGEST_BYTES)),
    )
    after = run_block(state, draft, commands, trust)
    return replace(draft, state_root=state_root(after))


def _phase_command(state: State, heard: Statements) -> AnyCommand | None:
    """What the run's phase waits for, if it is due."""
    command: AnyCommand | None = None
    match state.phase:
        case Phase.WAITING_FOR_MEMBERS:
            command = wire.OpenEpoch(state.epoch)
        case Phase.WARMUP:
            command = _begin_training(state, heard)
        case Phase.TRAIN if state.head_round is not None:
            return _close_round(state, state.head_round, heard)
        case Phase.COOLDOWN:
            command = make_close_epoch(state, heard.attestations, heard.recounts)
    return command if command is not None and _applies(state, command) else None


def _begin_training(state: State, heard: Statements) -> wire.BeginTraining:
    entrants, statement = {one.peer for one in state.entrants}, warm_statement(state)
    warm = _signatures(heard.warm, entrants, statement)
    return wire.BeginTraining(state.epoch, warm, learning_rates(state, first_round_count(state)))


def _close_round(state: State, opened: OpenRound, heard: Statements) -> wire.CloseRound | None:
    command = make_close_round(state, opened, heard)
    try:
        require_closable(state, command, trust)
    except Rejected:
        return None
    return command


def _signatures(
    statements: Sequence[Signed], peers: set[PeerId], expected: object
) -> tuple[wire.PeerSignature, ...]:
    """Who of these peers signed exactly this, by rising public key."""
    said = latest_by_sender(
        one for one in statements if one.sender in peers and one.message == expected
    )
    return tuple(wire.PeerSignature(peer, said[peer].signature) for peer in sorted(said))


def _urgent(state: State, heard: Statements) -> Iterator[AnyCommand]:
    """What does not wait: proof of misconduct, the owner's word, a member's leave."""
    yield from heard.evidence
    yield from make_judgements(state, heard.verdicts)
    orders = [one for one in heard.orders if one.sender == state.rules.owner]
    for signed in sorted(orders, key=lambda one: one.message.nonce):
        yield wire.OwnerCommand(signed.message, signed.signature)
    for signed in heard.revocations:
        yield wire.Revoke(signed.sender, signed.message, signed.signature)
    for signed in heard.withdrawals:
        yield wire.Release(signed.sender, signed.message, signed.signature)


def _joins(state: State, heard: Statements) -> Iterator[AnyCommand]:
    """Who has worked or is a member comes first, however many strangers want in."""

    def rank(one: Signed) -> tuple[bool, int, PeerId]:
        return state.is_stranger(one.sender), one.message.nonce, one.sender

    for signed in sorted(heard.joins, key=rank):
        yield wire.Admit(signed.sender, signed.message, signed.signature)


def _with_latecomers(state: State, main: AnyCommand, heard: Statements) -> tuple[AnyCommand, ...]:
    """The command and, with a round's end, those who came during the epoch and are ready.

    They come first, so that the round which then opens has work for them; unless the round can end
    only without them, as when somebody comes back whose vote it would need.
    """
    is_ready = ready_statement(state)  # which a round's end does not change
    if not isinstance(main, wire.CloseRound) or all(one.message != is_ready for one in heard.warm):
        return (main,)
    after = apply_command(state, main, trust)
    if after.phase is not Phase.TRAIN or after.is_ending:
        return (main,)
    enter = _enter(state, heard)
    if enter is not None and _applies(apply_command(state, enter, trust), main):
        return (enter, main)
    enter = _enter(after, heard)
    return (main,) if enter is None else (main, enter)


def _enter(state: State, heard: Statements) -> wire.Enter | None:
    """Those for whom there is room: by trust, then who has worked here, then by lot."""
    ready = _signatures(heard.warm, set(list_late(state)), ready_statement(state))
    order = rank((one.peer for one in ready), state.seed, "late")
    order.sort(
        key=lambda peer: (state.trust_of(peer), state.is_stranger(peer), state.is_delegate(peer))
    )
    trusted = list(filter(state.is_trusted, order))
    chosen = (
        trusted[: count_late_places(state, trusted)] or order[: count_late_places(state, order)]
    )
    if not chosen:
        return None
    return wire.Enter(state.epoch, tuple(one for one in ready if one.peer in chosen))


def _take(
    state: State, commands: Iterator[AnyCommand], most: int = _MAX_SIDE_COMMANDS
) -> tuple[State, list[AnyCommand]]:
    """Those of the commands that apply one after another, as many as a block has room for."""
    taken: list[AnyCommand] = []
    room_bytes = _MAX_SIDE_BYTES
    for command in commands:
        if room_bytes < _LEAST_BYTES or len(taken) >= most:
            break
        size_bytes = len(encode_command(command))
        if size_bytes > room_bytes:
            continue
        try:
            state = apply_command(state, command, trust)
        except Rejected:
            continue
        taken.append(command)
        room_bytes -= size_bytes
    return state, taken


def _applies(state: State, command: AnyCommand) -> bool:
    try:
        apply_command(state, command, trust)
    except Rejected:
        return False
    return True


# Closing a round


def order_blobs(blobs: Iterable[AttestedBlob]) -> tuple[AttestedBlob, ...]:
    """Blobs in the order in which an attestation must name them to be counted."""
    return tuple(sorted(blobs, key=lambda blob: (blob.batch, blob.blob_hash, blob.payload_hash)))


def make_close_round(state: State, opened: OpenRound, heard: Statements) -> wire.CloseRound:
    """The CloseRound that says everything heard about a round."""
    known = _contributions(state, opened, heard.commitments)
    attested = _attestations(state, opened, heard.attestations, known)
    kept = _select(known, (held for _, held in attested.values()))
    bits = {blob: 1 << index for index, blob in enumerate(kept)}
    return wire.CloseRound(
        epoch=state.epoch,
        round=opened.round,
        contributions=tuple(known[blob] for blob in kept),
        witnessings=tuple(
            wire.Witnessing(
                witness,
                sum(map(bits.__getitem__, held)).to_bytes((len(kept) + 7) // 8, "little"),
                signed.message.param_round,
                signed.message.param_roots,
                signed.message.pace_ms,
                signed.message.transfer_percent,
                signed.signature,
            )
            for witness, (signed, held) in sorted(attested.items())
            if bits.keys() >= held
        ),
        learning_rate_bits=next(iter(learning_rates(state, min(1, rounds_left(state)))), None),
        refused=find_refused(
            state, opened, heard.commitments, heard.refusals, _room_for_refused(len(kept))
        ),
    )


def _contributions(
    state: State, opened: OpenRound, commitments: Sequence[Signed]
) -> dict[HeldBlob, wire.Contribution]:
    """The commitments that belong to a slot of the round."""
    slots = {
        (slot.batch.start, slot.batch.end, slot.trainer): index
        for index, slot in enumerate(opened.slots)
    }
    known: dict[HeldBlob, wire.Contribution] = {}
    for signed in commitments:
        one: Commitment = signed.message
        if one.round != opened.round or one.epoch != state.epoch:
            continue
        place = (one.batch.start, one.batch.end, signed.sender)
        if place in slots and not find_size_fault(state.rules, one.size_bytes):
            contribution = contribution_of(slots[place], one, signed.signature)
            known.setdefault((*place, one.blob_hash, one.payload_hash), contribution)
    return known


def _attestations(
    state: State,
    opened: OpenRound,
    attestations: Sequence[Signed],
    known: dict[HeldBlob, wire.Contribution],
) -> dict[int, tuple[Signed, frozenset[HeldBlob]]]:
    """By committee index: each witness's fullest attestation that a block can express."""
    present, root_counts = get_present(state, opened.committee), state.root_counts()
    index_of = {peer: index for index, peer in enumerate(opened.committee) if peer in present}
    best: dict[int, tuple[Signed, frozenset[HeldBlob]]] = {}
    for signed in attestations:
        one: Attestation = signed.message
        if one.round != opened.round or one.epoch != state.epoch or signed.sender not in index_of:
            continue
        if one.param_round > state.closed_count or one.transfer_percent > MAX_TRANSFER_PERCENT:
            continue
        if len(one.param_roots) != root_counts.get(signed.sender, 0):
            continue
        witness, held = index_of[signed.sender], list_held_blobs(one)
        if held is None or not known.keys() >= held:
            continue
        if witness not in best or len(held) > len(best[witness][1]):
            best[witness] = (signed, held)
    return best


def _select(
    known: dict[HeldBlob, wire.Contribution], attested: Iterable[frozenset[HeldBlob]]
) -> list[HeldBlob]:
    """The contributions with the most support, as many as a block holds, by slot and hash."""
    support = Counter(chain.from_iterable(attested))
    ranked = sorted(known, key=lambda blob: (-support[blob], blob))
    return sorted(ranked[:MAX_CONTRIBUTIONS])


def _room_for_refused(contributions: int) -> int:
    return min(MAX_REFUSED, (MAX_CONTRIBUTIONS - contributions) // REFUSED_AS_CONTRIBUTIONS)
