"""Settling a sealed round: name the sums that a quorum holds, give strikes, and close it.

A round is *sealed* once its updates are fixed. The log does not judge their sums. Witnesses do
(`member/sums.py`), and the log counts their attestations. A *strike* is a mark against a reducer
that failed (docs/concepts/sharding.md).
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import replace

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import PeerId, short_id
from psyche_p2p.coordinator.membership import with_members
from psyche_p2p.coordinator.rounds import close_sealed
from psyche_p2p.coordinator.shards.statements import is_well_formed, tally_sums
from psyche_p2p.coordinator.state.committee import get_present, select_deciding
from psyche_p2p.coordinator.state.faults import (
    can_vouch,
    compute_quorum,
    count_faulty_seats,
    count_minority,
)
from psyche_p2p.coordinator.state.groups import list_seats
from psyche_p2p.coordinator.state.replicated import State
from psyche_p2p.coordinator.state.require import require_epoch, require_rising
from psyche_p2p.coordinator.state.signed import Signed, Verify, require_signed
from psyche_p2p.coordinator.tally import encode_held, is_bitmap, list_held
from psyche_p2p.wire.commands import SettleRound, SumWitnessing
from psyche_p2p.wire.messages import ShardSum, SumAttestation

_MAX_SUMS = 512
"""The maximum number of sums that fit in a block: Byzantine witnesses may attest any sums."""


def apply_settle_round(state: State, command: SettleRound, verify: Verify) -> State:
    """Close the sealed round with its sums. A shard without one is void."""
    sums, faulty = _require_decided(state, command, verify)
    assert state.sealed is not None, "it was just checked"
    struck = {
        member.peer: replace(member, strikes=member.strikes + 1)
        for member in state.members
        if member.peer in faulty
    }
    sealed = replace(state.sealed, closed=replace(state.sealed.closed, sums=sums))
    return close_sealed(with_members(state, struck), sealed)


def _require_decided(
    state: State, command: SettleRound, verify: Verify
) -> tuple[tuple[ShardSum, ...], set[PeerId]]:
    """Return the sums that a quorum holds, and the reducers that more than f witnesses fault."""
    require_epoch(state, command.epoch)
    if state.sealed is None or state.sealed.closed.round != command.round:
        raise Rejected(f"round {command.round} is not waiting for its sums")
    opened = state.open_rounds[0]
    present = get_present(state, opened.committee)
    require_rising([(s.shard, s.blob_hash, s.size_bytes) for s in command.sums], "sums")
    require_rising([witnessing.witness for witnessing in command.witnessings], "witnesses")
    attestations = [
        _require_attested(state, command, witnessing, present, verify)
        for witnessing in command.witnessings
    ]
    witnesses = (opened.committee[witnessing.witness] for witnessing in command.witnessings)
    sums, undecided = _tally(state, dict(zip(witnesses, attestations, strict=True)))
    if undecided and state.time_ms < state.sealed.deadline_ms:
        raise Rejected(f"shard {min(undecided)} is undecided before the deadline")
    faults = Counter(seat for said in attestations for seat in list_held(said.faulty))
    seats = list_seats(opened.groups)
    # Among more than f witnesses one is honest, so Byzantine ones cannot unseat an honest reducer.
    faulty = count_faulty_seats(state)
    return sums, {seats[index] for index, count in faults.items() if count > faulty}


def _tally(
    state: State, attestations: Mapping[PeerId, SumAttestation]
) -> tuple[tuple[ShardSum, ...], set[int]]:
    """Return the sums that a quorum holds and an honest witness attests, and the undecided shards.

    Voters that leave or are silenced during the round shrink the quorum, perhaps to the attackers.
    No audit would find their false sum, so holders that cannot vouch must be at least half of the
    round's whole committee.
    """
    opened = state.open_rounds[0]
    deciding = select_deciding(state, get_present(state, opened.committee))
    counted = [said for witness, said in attestations.items() if witness in deciding]
    sums, undecided = tally_sums(opened, counted, compute_quorum(len(deciding)))
    minority = count_minority(len(opened.committee))
    settled = []
    for shard_sum in sums:
        holders = [witness for witness, said in attestations.items() if shard_sum in said.sums]
        if len(holders) > minority or can_vouch(state, holders):
            settled.append(shard_sum)
        else:
            undecided.add(shard_sum.shard)
    return tuple(settled), undecided


def _require_attested(
    state: State,
    command: SettleRound,
    witnessing: SumWitnessing,
    present: frozenset[PeerId],
    verify: Verify,
) -> SumAttestation:
    """Rebuild a witness's attestation, and check its form and signature."""
    opened = state.open_rounds[0]
    is_seated = witnessing.witness < len(opened.committee)
    witness = opened.committee[witnessing.witness] if is_seated else None
    if witness is None or witness not in present:
        raise Rejected(f"witness {witnessing.witness} is not on the committee of this round")
    if not is_bitmap(witnessing.held, len(command.sums)):
        raise Rejected(f"{short_id(witness)}'s bits are not those of {len(command.sums)} sums")
    sums = tuple(command.sums[index] for index in list_held(witnessing.held))
    attestation = SumAttestation(
        command.epoch, command.round, sums, witnessing.faulty, witnessing.time_ms
    )
    if not is_well_formed(opened, attestation):
        raise Rejected(f"{short_id(witness)} attests other shards or seats than this round has")
    require_signed(verify, state.genesis, witness, attestation, witnessing.signature)
    return attestation


def make_settle_round(state: State, attestations: Iterable[Signed]) -> SettleRound:
    """Build the sealed round's SettleRound from the mempool's attestations of its sums."""
    opened = state.open_rounds[0]
    present = get_present(state, opened.committee)
    usable = {
        opened.committee.index(signed.sender): signed
        for signed in attestations
        if signed.sender in present and signed.message.round == opened.round
    }
    support = Counter(held for signed in usable.values() for held in signed.message.sums)
    best_supported = sorted(support, key=lambda held: (-support[held], held))
    kept = sorted(best_supported[:_MAX_SUMS])
    places = {held: index for index, held in enumerate(kept)}
    witnessings = tuple(
        SumWitnessing(
            witness,
            encode_held((places[held] for held in signed.message.sums), len(kept)),
            signed.message.faulty,
            signed.message.time_ms,
            signed.signature,
        )
        for witness, signed in sorted(usable.items())
        # A signature covers all of an attestation's sums, so the block must list each of them.
        if places.keys() >= set(signed.message.sums)
    )
    return SettleRound(state.epoch, opened.round, tuple(kept), witnessings)
