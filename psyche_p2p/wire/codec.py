"""The canonical protobuf codec for all messages.

Each message has one encoding: fields in ascending order, defaults omitted, minimal varints, no
unknown fields. The decoder enforces that by re-encoding and comparing, so a message and its hash
determine each other.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from google.protobuf.message import DecodeError

from psyche_p2p.common.errors import WireCode, WireError
from psyche_p2p.wire import commands, messages, records, requests
from psyche_p2p.wire.fields import MessageConverter
from psyche_p2p.wire.generated import (
    anti_entropy_pb2,
    blob_pb2,
    bulk_pb2,
    consensus_pb2,
    coordinator_pb2,
    discovery_pb2,
    gossip_pb2,
    hub_pb2,
    membership_pb2,
    round_pb2,
)
from psyche_p2p.wire.messages import GOSSIP_BODY_BYTES, KIB

MIB = 1 << 20
COMMAND_BYTES = GOSSIP_BODY_BYTES - 3 * KIB  # so that gossip carries it with its block
_DESCRIPTORS = {
    name: descriptor
    for module in (
        anti_entropy_pb2,
        blob_pb2,
        bulk_pb2,
        consensus_pb2,
        coordinator_pb2,
        discovery_pb2,
        gossip_pb2,
        hub_pb2,
        membership_pb2,
        round_pb2,
    )
    for name, descriptor in module.DESCRIPTOR.message_types_by_name.items()
}


@dataclass(frozen=True, slots=True)
class Spec:
    """How one type of message is converted, and its size limit."""

    converter: MessageConverter
    max_bytes: int


# Every message that can be encoded on its own. The limit is checked before untrusted bytes are
# parsed, which bounds the memory that they take.
_SIZE_LIMITS: tuple[tuple[type[Any], int], ...] = (
    *messages.BODIES.values(),
    (messages.SignedCommitment, KIB),
    (messages.Invitation, KIB),
    (commands.Genesis, 8 * MIB),
    (commands.Command, COMMAND_BYTES + KIB),
    *((command, COMMAND_BYTES) for command in commands.COMMAND_TYPES.values()),
    (records.StateRecord, 256 * MIB),
    (records.Account, 2 * KIB),
    (messages.PeerRecord, 4 * KIB),
    (messages.RunListing, KIB),
    (messages.InviteCode, KIB),
    (messages.Block, GOSSIP_BODY_BYTES - KIB),
    (messages.Certificate, 32 * KIB),
    (messages.DecidedBlock, 96 * KIB),
    (messages.Anchor, 8 * MIB - KIB),  # fits a frame of the log
    (messages.StoredStatement, MIB),
    (messages.BlobHeader, 8 * MIB),
    (messages.ChunkManifest, 3 * MIB + 192 * KIB),
    (messages.AntiEntropyDigest, GOSSIP_BODY_BYTES),
    (requests.BlobRequest, KIB),
    (requests.ExcerptRequest, KIB),
    (requests.HaveRequest, 64 * KIB),
    (requests.HaveReply, MIB),
    (requests.ChunkRequest, 4 * KIB),
    (requests.LogRequest, KIB),
    (requests.DataRequest, 2 * KIB),
    (requests.PullRequest, 256 * KIB),
    (requests.PushReply, KIB),
    (requests.TimeReply, KIB),
    (requests.DescribeRequest, KIB),
    (requests.JoinerPass, KIB),
    (requests.AdmissionRequest, KIB),
    (requests.AdmissionReply, KIB),
    (requests.RunDescription, 10 * MIB),
    (requests.Subscription, 20 * KIB),
    (requests.GossipFrame, 65 * KIB),
    (requests.HubRequest, KIB),
    (requests.HubReply, KIB),
    (requests.Introduction, KIB),
)
SPECS = {
    message_type: Spec(MessageConverter(message_type, _DESCRIPTORS[message_type.__name__]), limit)
    for message_type, limit in _SIZE_LIMITS
}


def encode(message: Any) -> bytes:
    """Return a message's canonical bytes. Raises ValueError if it is invalid or too large."""
    spec = SPECS[type(message)]
    data: bytes = spec.converter.to_proto(message).SerializeToString(deterministic=True)
    if len(data) > spec.max_bytes:
        name = type(message).__name__
        raise ValueError(f"{name} of {len(data)} bytes, at most {spec.max_bytes} are allowed")
    return data


def decode[MessageT](message_type: type[MessageT], data: bytes) -> MessageT:
    """Parse untrusted bytes. Raises WireError unless they are a valid, canonical encoding."""
    spec = SPECS[message_type]
    name = message_type.__name__
    if len(data) > spec.max_bytes:
        cause = f"{name} of {len(data)} bytes, at most {spec.max_bytes} are allowed"
        raise WireError(WireCode.TOO_LARGE, cause)
    try:
        proto = spec.converter.parse(data)
    except DecodeError as error:
        raise WireError(WireCode.MALFORMED, f"not a {name}") from error
    try:
        message: MessageT = spec.converter.from_proto(proto)
    except ValueError as error:
        raise WireError(WireCode.OUT_OF_RANGE, f"{name}.{error}") from error
    # Protobuf parses many encodings to one message. Signatures and hashes are checked on messages
    # that were encoded again, so only one encoding may be accepted.
    if spec.converter.to_proto(message).SerializeToString(deterministic=True) != data:
        raise WireError(WireCode.NOT_CANONICAL, f"{name} in another form than the canonical one")
    return message


def peek_described_config(data: bytes) -> bytes:
    """Return the configuration in a RunDescription of any protocol version; b"" if it has none."""
    try:
        return bulk_pb2.DescribedConfig.FromString(data).config
    except DecodeError:
        return b""


def max_encoded_bytes(message_type: type[Any]) -> int:
    """Return the size limit of a message type."""
    return SPECS[message_type].max_bytes


def cached_by_identity[ResultT, MessageT](
    maxsize: int,
) -> Callable[[Callable[[MessageT], ResultT]], Callable[[MessageT], ResultT]]:
    """Memoize a function of one immutable message by `id`, for messages that are costly to hash."""

    def decorate(compute: Callable[[MessageT], ResultT]) -> Callable[[MessageT], ResultT]:
        # Each entry keeps its message alive, so that no other object can get the same id.
        known: dict[int, tuple[MessageT, ResultT]] = {}

        def find(message: MessageT) -> ResultT:
            entry = known.get(id(message))
            if entry is None:
                if len(known) >= maxsize:
                    known.clear()
                entry = (message, compute(message))
                known[id(message)] = entry
            return entry[1]

        return find

    return decorate
