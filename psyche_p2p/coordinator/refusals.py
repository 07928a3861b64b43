"""Teacher targets that a round's committee refuses: the teacher is blamed, its students excused.

A blob is too large for a block, so the log cannot prove that targets are invalid; a quorum of the
committee signs that they are. The teacher's signed commitment is included, so a teacher is never
blamed for a blob that it did not commit to.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Sequence

from psyche_p2p.coordinator.state.committee import get_present
from psyche_p2p.coordinator.state.quorum import compute_quorum
from psyche_p2p.coordinator.state.replicated import State
from psyche_p2p.coordinator.state.require import require_rising
from psyche_p2p.coordinator.state.signed import Signed, Verify, require_signed
from psyche_p2p.errors import Rejected
from psyche_p2p.ids import EpochIndex, PeerId, Signature, short_id
from psyche_p2p.wire.commands import CloseRound, Contribution, RefusedTargets, WitnessSignature
from psyche_p2p.wire.messages import Commitment, Refusal
from psyche_p2p.wire.records import OpenRound

MAX_REFUSED = 4
"""Maximum number of teachers refused in one block, space permitting."""


def require_refused(
    state: State, opened: OpenRound, command: CloseRound, verify: Verify
) -> frozenset[PeerId]:
    """Return the teachers that a CloseRound blames; Rejected unless a quorum refused each."""
    require_rising([refused.targets.slot for refused in command.refused], "refused targets")
    teachers = [_teacher_of(opened, refused.targets.slot) for refused in command.refused]
    if len(set(teachers)) != len(teachers):
        raise Rejected("a teacher may be refused only once per round")
    present = get_present(state, opened.committee)
    for teacher, refused in zip(teachers, command.refused, strict=True):
        commitment = commitment_of(command.epoch, opened, refused.targets)
        require_signed(verify, state.genesis, teacher, commitment, refused.targets.signature)
        refusal = refusal_of(commitment, teacher)
        for witness, signature in _require_quorum(opened, present, refused.witnesses).items():
            require_signed(verify, state.genesis, witness, refusal, signature)
    return frozenset(teachers)


def excused_slots(opened: OpenRound, teachers: Collection[PeerId]) -> frozenset[int]:
    """Return the slots of these teachers' students, which are neither awaited nor penalized."""
    return frozenset(index for index, slot in enumerate(opened.slots) if slot.teacher in teachers)


def refusal_of(commitment: Commitment, teacher: PeerId) -> Refusal:
    """Return the statement that a witness signs against invalid targets."""
    return Refusal(
        commitment.epoch, commitment.round, commitment.batch, teacher, commitment.blob_hash
    )


def find_refused(
    state: State,
    opened: OpenRound,
    commitments: Sequence[Signed],
    refusals: Sequence[Signed],
    most: int = MAX_REFUSED,
) -> tuple[RefusedTargets, ...]:
    """Return one proof per teacher whose targets a quorum refused, at most `most` in all."""
    if not refusals:
        return ()
    against = _signatures(state, opened, refusals)
    quorum = compute_quorum(len(get_present(state, opened.committee)))
    proofs: dict[PeerId, RefusedTargets] = {}
    for slot, signed in _targets_of(state, opened, commitments):
        commitment: Commitment = signed.message
        signatures = against.get(refusal_of(commitment, signed.sender), {})
        if len(signatures) < quorum or signed.sender in proofs or len(proofs) >= most:
            continue
        witnesses = sorted(signatures)[:quorum]
        proofs[signed.sender] = RefusedTargets(
            contribution_of(slot, commitment, signed.signature),
            tuple(
                WitnessSignature(witness, signatures[witness].signature) for witness in witnesses
            ),
        )
    return tuple(sorted(proofs.values(), key=lambda refused: refused.targets.slot))


def _teacher_of(opened: OpenRound, slot: int) -> PeerId:
    if slot >= len(opened.slots):
        raise Rejected(f"slot {slot} of {len(opened.slots)} does not exist")
    teacher = opened.slots[slot].teacher
    if teacher is None:
        raise Rejected(f"slot {slot} has no teacher")
    return teacher


def _require_quorum(
    opened: OpenRound, present: frozenset[PeerId], signatures: Sequence[WitnessSignature]
) -> dict[PeerId, bytes]:
    """Return the signatures by witness; Rejected for an invalid witness or too few of them."""
    require_rising([signer.witness for signer in signatures], "witnesses")
    for signer in signatures:
        if signer.witness >= len(opened.committee):
            raise Rejected(f"witness {signer.witness} of {len(opened.committee)} does not exist")
        if opened.committee[signer.witness] not in present:
            raise Rejected(f"{short_id(opened.committee[signer.witness])} is no longer a member")
    quorum = compute_quorum(len(present))
    if len(signatures) < quorum:
        raise Rejected(f"{len(signatures)} refusals of {quorum} needed")
    return {opened.committee[signer.witness]: signer.signature for signer in signatures}


def _targets_of(
    state: State, opened: OpenRound, commitments: Sequence[Signed]
) -> list[tuple[int, Signed]]:
    """Return the teachers' commitments of a round, sorted by slot and hash."""
    slots = {
        (slot.batch, slot.teacher): index
        for index, slot in enumerate(opened.slots)
        if slot.teacher is not None
    }
    about = (state.epoch, opened.round)
    targets = [
        (slots[signed.message.batch, signed.sender], signed)
        for signed in commitments
        if (signed.message.epoch, signed.message.round) == about
        and (signed.message.batch, signed.sender) in slots
    ]
    return sorted(targets, key=lambda entry: (entry[0], entry[1].message.blob_hash))


def _signatures(
    state: State, opened: OpenRound, refusals: Sequence[Signed]
) -> dict[Refusal, dict[int, Signed]]:
    """Group the committee's refusals by statement, then by committee index."""
    present = get_present(state, opened.committee)
    index_of = {peer: index for index, peer in enumerate(opened.committee) if peer in present}
    against: dict[Refusal, dict[int, Signed]] = defaultdict(dict)
    for signed in refusals:
        if signed.sender in index_of:
            against[signed.message][index_of[signed.sender]] = signed
    return against


def commitment_of(epoch: EpochIndex, opened: OpenRound, contribution: Contribution) -> Commitment:
    """Rebuild the commitment that a slot's trainer or teacher signed."""
    return Commitment(
        epoch=epoch,
        round=opened.round,
        batch=opened.slots[contribution.slot].batch,
        blob_hash=contribution.blob_hash,
        size_bytes=contribution.size_bytes,
        payload_hash=contribution.payload_hash,
        tokens_per_s=contribution.tokens_per_s,
        needs_previous=contribution.needs_previous,
    )


def contribution_of(slot: int, commitment: Commitment, signature: Signature) -> Contribution:
    """Compact a slot's commitment into the form that a block contains."""
    return Contribution(
        slot,
        commitment.blob_hash,
        commitment.size_bytes,
        commitment.payload_hash,
        commitment.tokens_per_s,
        signature,
        commitment.needs_previous,
    )
