"""Blocks of the run's log: their hash, the seed each one draws from the last, the commands inside.

The seed of a height is blake3 over the seed before it and the proposer's random value for that
(`vrf.py`): nobody knows it before the proposer speaks, and the proposer cannot choose it.
"""

from __future__ import annotations

from functools import lru_cache
from typing import TypeAlias

from psyche_p2p import vrf
from psyche_p2p.errors import Rejected, WireError
from psyche_p2p.hashing import hash_parts
from psyche_p2p.ids import BlobHash, BlockHash, Height, RunId, SeedSignature
from psyche_p2p.wire import commands as wire
from psyche_p2p.wire.codec import decode, encode
from psyche_p2p.wire.commands import CommandKind
from psyche_p2p.wire.messages import Block

AnyCommand: TypeAlias = (
    wire.Admit
    | wire.Release
    | wire.OwnerCommand
    | wire.OpenEpoch
    | wire.BeginTraining
    | wire.CloseRound
    | wire.CloseEpoch
    | wire.EjectForVotes
    | wire.EjectForCommitments
    | wire.Judge
    | wire.Enter
    | wire.EndProbation
    | wire.Revoke
)

_TYPES: dict[CommandKind, type[AnyCommand]] = {
    CommandKind.ADMIT: wire.Admit,
    CommandKind.RELEASE: wire.Release,
    CommandKind.OBEY: wire.OwnerCommand,
    CommandKind.OPEN_EPOCH: wire.OpenEpoch,
    CommandKind.BEGIN_TRAINING: wire.BeginTraining,
    CommandKind.CLOSE_ROUND: wire.CloseRound,
    CommandKind.CLOSE_EPOCH: wire.CloseEpoch,
    CommandKind.EJECT_FOR_VOTES: wire.EjectForVotes,
    CommandKind.EJECT_FOR_COMMITMENTS: wire.EjectForCommitments,
    CommandKind.JUDGE: wire.Judge,
    CommandKind.ENTER: wire.Enter,
    CommandKind.END_PROBATION: wire.EndProbation,
    CommandKind.REVOKE: wire.Revoke,
}
_KINDS = {command_type: kind for kind, command_type in _TYPES.items()}


@lru_cache(maxsize=64)  # a block is named in every vote on it; few, for they may be large
def compute_block_hash(block: Block) -> BlockHash:
    """What votes name a block by, and its successor points back to."""
    return BlockHash(hash_parts("block", encode(block)))


def seed_message(run_id: RunId, height: Height, previous_seed: BlobHash) -> bytes:
    """What the proposer of the block at `height` signs in the context "seed"."""
    return run_id + height.to_bytes(8, "little") + previous_seed


def next_seed(previous_seed: BlobHash, signature: SeedSignature) -> BlobHash:
    """The seed of the block that carries this signature."""
    return BlobHash(hash_parts("seed", previous_seed, vrf.read_value(signature)))


def encode_command(command: AnyCommand) -> bytes:
    """A command as a block carries it; ValueError if it holds what may not be sent."""
    return encode(wire.Command(_KINDS[type(command)], encode(command)))


def decode_command(data: bytes) -> AnyCommand:
    """The command in a block's bytes; Rejected for anything but a canonical one."""
    try:
        outer = decode(wire.Command, data)
        return decode(_TYPES[outer.kind], outer.body)
    except WireError as error:
        raise Rejected(f"not a command: {error.cause}") from error
