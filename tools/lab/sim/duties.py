"""Stubs for training and distillation: hashes stand in for blobs and parameter roots."""

from collections.abc import Sequence
from functools import lru_cache

from psyche_p2p.common.ids import (
    BatchInterval,
    BlobHash,
    EpochIndex,
    ParamRoot,
    PeerId,
    RoundIndex,
    SchemaHash,
    Tier,
)
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.member.effects import MakeTargets
from psyche_p2p.wire import Capabilities, Commitment, Join, Role
from psyche_p2p.wire.messages import Ticket
from psyche_p2p.wire.records import RewindRound, Slot

LOAD_MS = 200
"""The time that a peer needs to load its model."""
BLOB_BYTES = 50_000
TOKENS_PER_S = 1000
SCHEMA = SchemaHash(hash_bytes(b"simulated schema"))
MAX_TIER = Tier(2)


@lru_cache(maxsize=4096)
def stub_param_roots(rounds: int, count: int = MAX_TIER + 1) -> tuple[ParamRoot, ...]:
    """Return the roots that every honest peer reaches after `rounds` rounds.

    `count` is the number of roots, starting at the smallest tier.
    """
    return tuple(
        ParamRoot(hash_bytes(b"parameters %d at place %d" % (rounds, place)))
        for place in range(count)
    )


def find_origin(rounds: int, rewinds: Sequence[RewindRound]) -> int:
    """Return the rounds that first gave these weights: fewer, if the last one was a rewind."""
    for rewind in reversed(rewinds):
        rounds = rewind.to_round if rounds == rewind.round + 1 else rounds
    return rounds


def count_roots(tier: int | None) -> int:
    """Return the number of roots that a peer of this tier holds; 0 without a model."""
    return 0 if tier is None else MAX_TIER - tier + 1


def false_roots(roots: tuple[ParamRoot, ...], first: int) -> tuple[ParamRoot, ...]:
    """Falsify the roots from index `first` on, alike for all attackers so that they collude."""
    return roots[:first] + tuple(ParamRoot(hash_bytes(root)) for root in roots[first:])


def make_join(
    nonce: int, tier: int | None, tokens_per_s: int = TOKENS_PER_S, ticket: Ticket | None = None
) -> Join:
    """Build a join request as trainer and witness, or as witness only if `tier` is None."""
    return Join(
        roles=(Role.WITNESS,) if tier is None else (Role.TRAINER, Role.WITNESS),
        tier=Tier(tier or 0),
        capabilities=Capabilities(tokens_per_s, 1 << 33, "simulated"),
        addresses=(),
        tls_fingerprint=BlobHash(hash_bytes(b"tls")),
        schema_hash=SCHEMA,
        nonce=nonce,
        ticket=ticket,
    )


def make_commitment(
    epoch: EpochIndex, round_index: RoundIndex, slot: Slot, salt: bytes = b""
) -> Commitment:
    """Build the commitment to a slot's update."""
    return _commit(epoch, round_index, slot.batch, slot.trainer, salt)


def make_targets(command: MakeTargets, teacher: PeerId) -> Commitment:
    """Build a teacher's commitment to the targets for a student's batch."""
    return _commit(command.epoch, command.round, command.batch, teacher, b"targets")


def _commit(
    epoch: EpochIndex, round_index: RoundIndex, batch: BatchInterval, peer: PeerId, salt: bytes
) -> Commitment:
    name = b"%d %d %s %s" % (round_index, batch.start, peer.encode(), salt)
    return Commitment(
        epoch=epoch,
        round=round_index,
        batch=batch,
        blob_hash=BlobHash(hash_bytes(b"blob " + name)),
        size_bytes=BLOB_BYTES,
        payload_hash=BlobHash(hash_bytes(b"payload " + name)),
        tokens_per_s=0 if salt == b"targets" else TOKENS_PER_S,
    )
