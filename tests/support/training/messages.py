"""Builders of the trainer's messages. Imports no torch."""

from dataclasses import replace
from typing import Any

from psyche_p2p.common.ids import (
    BatchInterval,
    BlobHash,
    EpochIndex,
    PeerId,
    RoundIndex,
    SchemaHash,
    Signature,
)
from psyche_p2p.member.effects import MakeTargets
from psyche_p2p.training.ipc.messages import Apply, ComputeUpdate, Ready, UpdateStored
from psyche_p2p.wire import AttestedBlob, Commitment, SignedCommitment
from psyche_p2p.wire.records import MIN_MOMENTUM_PERMILLE, ClosedRound, Lookahead

ONE_EARLY_STEP = Lookahead(MIN_MOMENTUM_PERMILLE, trainers=1, samples=4)
"""The lookahead of a round that follows a lone trainer's."""


def make_ready(**fields: Any) -> Ready:
    """Build the report of a trainer on a CPU."""
    ready = Ready("cpu", "float32", 1, SchemaHash(bytes(32)), BlobHash(bytes(32)), (), 1, 0.0)
    return replace(ready, **fields)


def ask_targets(index: int, start: int, end: int) -> MakeTargets:
    """Build the command to teach the samples from `start` to `end` in a round of epoch 0."""
    return MakeTargets(EpochIndex(0), RoundIndex(index), BatchInterval(start, end))


def commit_targets(blob: BlobHash) -> SignedCommitment:
    """Build a teacher's commitment to a blob; only the node checks its other fields."""
    commitment = Commitment(EpochIndex(0), RoundIndex(0), BatchInterval(0, 1), blob, 1, blob, 0)
    return SignedCommitment(commitment, Signature(bytes(64)))


def close_round(command: ComputeUpdate, *updates: UpdateStored, trainer: str = "") -> Apply:
    """Build the command to apply these updates of the round that `command` trained in."""
    accepted = tuple(AttestedBlob.of(trained.commitment, PeerId(trainer)) for trained in updates)
    sizes = command.learning_rate_bits, command.local_steps, command.bits
    return Apply(ClosedRound(command.round, *sizes, accepted))
