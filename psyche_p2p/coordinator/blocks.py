"""Blocks of the log: their hash, the random beacon, and the encoding of their commands.

The seed of a height is BLAKE3 over the previous seed and the proposer's VRF output for it
(`vrf.py`): no other peer knows it before the proposal, and the proposer cannot choose it.
"""

from functools import lru_cache

from psyche_p2p.common.errors import Rejected, WireError
from psyche_p2p.common.ids import BlobHash, BlockHash, Height, RunId, SeedSignature
from psyche_p2p.crypto import vrf
from psyche_p2p.crypto.hashing import hash_parts
from psyche_p2p.wire.codec import decode, encode
from psyche_p2p.wire.commands import COMMAND_TYPES, AnyCommand, Command
from psyche_p2p.wire.messages import Block

_KINDS = {command_type: kind for kind, command_type in COMMAND_TYPES.items()}


@lru_cache(maxsize=64)  # needed for every vote on a block; small, as blocks may be large
def compute_block_hash(block: Block) -> BlockHash:
    """Return the hash by which votes and the next block refer to a block."""
    return BlockHash(hash_parts("block", encode(block)))


def seed_message(run_id: RunId, height: Height, previous_seed: BlobHash) -> bytes:
    """Return the VRF input of the proposer at `height`, signed in the context "seed"."""
    return run_id + height.to_bytes(8, "little") + previous_seed


def next_seed(previous_seed: BlobHash, signature: SeedSignature) -> BlobHash:
    """Derive a block's seed from the previous seed and its VRF proof."""
    return BlobHash(hash_parts("seed", previous_seed, vrf.read_value(signature)))


def encode_command(command: AnyCommand) -> bytes:
    """Encode a command for a block. Raises ValueError if a field is invalid."""
    return encode(Command(_KINDS[type(command)], encode(command)))


def decode_command(data: bytes) -> AnyCommand:
    """Decode a block's command. Raises Rejected unless its encoding is canonical."""
    try:
        outer = decode(Command, data)
        return decode(COMMAND_TYPES[outer.kind], outer.body)
    except WireError as error:
        raise Rejected(f"not a command: {error.cause}") from error
