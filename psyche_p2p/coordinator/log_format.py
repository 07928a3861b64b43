"""The block log's file format: a head, then one frame per decided block or anchor.

frame 1   "psyche-p2p log 1"
frame 2   the run's configuration, canonical
frame 3   Genesis
frame 4   the founder's signature over the genesis hash
frame 5.. a DecidedBlock, or "A", two heights and an Anchor; then a checksum

Blocks follow each other from height 1 on. After an anchor of a later height, they go on from there.
"""

import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from psyche_p2p.common.errors import (
    ConfigError,
    Rejected,
    RemoteError,
    VersionError,
    WireCode,
    WireError,
)
from psyche_p2p.common.ids import PeerId, Signature
from psyche_p2p.config import RunConfig, canonical_bytes, decode_run_config
from psyche_p2p.coordinator.state.replicated import State, genesis_hash, genesis_state
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.crypto.identity import verify as verify_signature
from psyche_p2p.wire.codec import decode, encode, max_encoded_bytes
from psyche_p2p.wire.commands import Genesis
from psyche_p2p.wire.framing import encode_frame
from psyche_p2p.wire.messages import Anchor, DecidedBlock

LOG_MAGIC = b"psyche-p2p log 1"
MAX_LOG_FRAME_BYTES = max_encoded_bytes(Genesis)
ANCHOR_HEADER = struct.Struct("<cQQ")
"""The mark, and the first and last height: a reader can index an anchor without decoding it."""
_CHECKSUM_BYTES = 8
_GENESIS_CONTEXT = "genesis"
_ANCHOR_MARK = b"A"  # no DecidedBlock begins with this tag


class BrokenLog(RemoteError):
    """A log that is invalid from some height on."""

    def __init__(self, height: int, reason: str) -> None:
        super().__init__(f"the log breaks at height {height}: {reason}", "fetch it again")
        self.height = height
        self.reason = reason


@dataclass(frozen=True, slots=True)
class LogHead:
    """The start of a log: configuration, genesis and the founder's signature."""

    config: RunConfig
    genesis: Genesis
    signature: Signature


def sign_genesis(config: RunConfig, genesis: Genesis, founder: Identity) -> LogHead:
    """Sign a genesis with the key of `run.founder`."""
    return LogHead(config, genesis, founder.sign(_GENESIS_CONTEXT, genesis_hash(genesis)))


def encode_log_head(head: LogHead) -> bytes:
    """Encode the first four frames of a log."""
    parts = (LOG_MAGIC, canonical_bytes(head.config), encode(head.genesis), head.signature)
    return b"".join(encode_frame(part) for part in parts)


def encode_log_entry(entry: DecidedBlock | Anchor) -> bytes:
    """Encode a decided block or an anchor as a log frame; ValueError if it is too large."""
    data = encode(entry)
    if isinstance(entry, Anchor):
        heights = entry.start_height, entry.block.height
        data = ANCHOR_HEADER.pack(_ANCHOR_MARK, *heights) + data
    return encode_frame(add_checksum(data))


def add_checksum(data: bytes) -> bytes:
    """Append the first bytes of the data's hash."""
    return data + hash_bytes(data)[:_CHECKSUM_BYTES]


def strip_checksum(stored: bytes) -> bytes:
    """Undo `add_checksum`. Raises WireError if the bytes have changed since."""
    data = stored[:-_CHECKSUM_BYTES]
    if add_checksum(data) != stored:
        raise WireError(WireCode.MALFORMED, "it does not match its checksum")
    return data


def peek_anchor(frame: bytes) -> tuple[int, int] | None:
    """Return the heights that an anchor's frame spans, from its header; None for other frames."""
    if len(frame) < ANCHOR_HEADER.size or not frame.startswith(_ANCHOR_MARK):
        return None
    _, start, end = ANCHOR_HEADER.unpack_from(frame)
    return start, end


def unwrap_anchor(frame: bytes) -> bytes:
    """Return the encoded anchor in a frame whose checksum is stripped."""
    return frame[ANCHOR_HEADER.size :]


def decode_log_head(frames: Iterator[bytes]) -> LogHead:
    """Consume and decode the first four frames of a log.

    Raises:
        BrokenLog: They are not a log head.
        VersionError: The log belongs to another protocol version.
    """
    try:
        if next(frames, b"") != LOG_MAGIC:
            raise BrokenLog(0, "this is not the log of a run")
        config = decode_run_config(next(frames, b""), "the log's configuration")
        genesis = decode(Genesis, next(frames, b""))
        return LogHead(config, genesis, Signature(next(frames, b"")))
    except VersionError:
        raise  # the log is not broken
    except (WireError, ConfigError) as error:
        raise BrokenLog(0, error.cause) from error


def decode_log_entries(frames: Iterable[bytes]) -> Iterator[DecidedBlock | Anchor]:
    """Yield the entries in the remaining frames. Raises BrokenLog at a bad frame or a gap."""
    height = 0
    try:
        for frame in map(strip_checksum, frames):
            entry: DecidedBlock | Anchor
            if (span := peek_anchor(frame)) is None:
                entry = decode(DecidedBlock, frame)
                is_next = entry.block.height == height + 1
            else:
                entry = decode(Anchor, unwrap_anchor(frame))
                # An anchor may cover blocks that the log has too, but must leave no gap.
                is_next = span == (entry.start_height, entry.block.height) and span[0] <= height
            if not is_next:
                raise BrokenLog(height + 1, f"height {entry.block.height} was found instead")
            height = max(height, entry.block.height)
            yield entry
    except WireError as error:
        raise BrokenLog(height + 1, error.cause) from error


def begin_log(head: LogHead) -> State:
    """Return a log's genesis state. Raises BrokenLog if the genesis is invalid."""
    founder = PeerId(head.config.run.founder)
    signed = genesis_hash(head.genesis)
    if not founder or not verify_signature(founder, _GENESIS_CONTEXT, signed, head.signature):
        raise BrokenLog(0, "the run's founder has not signed the genesis")
    try:
        return genesis_state(head.config, head.genesis, verify_signature)
    except Rejected as rejected:
        raise BrokenLog(0, rejected.cause) from rejected
