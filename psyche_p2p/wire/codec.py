"""The canonical protobuf codec for all messages.

Each message has one encoding: fields in ascending order, defaults omitted, minimal varints, no
unknown fields. The decoder enforces that by re-encoding and comparing, so a message and its hash
determine each other.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, TypeVar

from google.protobuf.descriptor import FileDescriptor
from google.protobuf.message import DecodeError

from psyche_p2p.errors import WireCode, WireError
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

KIB = 1 << 10
MIB = 1 << 20
GOSSIP_BODY_BYTES = 63 * KIB  # a message that, with its envelope, fits gossip's 64 KiB
COMMAND_BYTES = GOSSIP_BODY_BYTES - 3 * KIB  # and with its block around it
COMMANDS = (
    commands.Admit,
    commands.Release,
    commands.OwnerCommand,
    commands.OpenEpoch,
    commands.BeginTraining,
    commands.CloseRound,
    commands.SettleRound,
    commands.CloseEpoch,
    commands.EjectForVotes,
    commands.EjectForCommitments,
    commands.Rewind,
    commands.Enter,
    commands.RecordVerdict,
    commands.Revoke,
)

MessageT = TypeVar("MessageT")
ResultT = TypeVar("ResultT")


@dataclass(frozen=True, slots=True)
class Spec:
    converter: MessageConverter
    max_bytes: int


def _spec(file: FileDescriptor, message_type: type[Any], max_bytes: int) -> Spec:
    descriptor = file.message_types_by_name[message_type.__name__]
    return Spec(MessageConverter(message_type, descriptor), max_bytes)


SPECS: dict[type[Any], Spec] = {
    message_type: _spec(file, message_type, max_bytes)
    for file, message_type, max_bytes in (
        (round_pb2.DESCRIPTOR, messages.Commitment, KIB),
        (round_pb2.DESCRIPTOR, messages.SignedCommitment, KIB),
        (round_pb2.DESCRIPTOR, messages.Attestation, GOSSIP_BODY_BYTES),
        (round_pb2.DESCRIPTOR, messages.Receipt, KIB),
        (round_pb2.DESCRIPTOR, messages.Reduction, KIB),
        (round_pb2.DESCRIPTOR, messages.Dispute, KIB),
        (round_pb2.DESCRIPTOR, messages.SumAttestation, 16 * KIB),
        (round_pb2.DESCRIPTOR, messages.Verdict, KIB),
        (round_pb2.DESCRIPTOR, messages.HeldoutLoss, KIB),
        (membership_pb2.DESCRIPTOR, messages.Join, 16 * KIB),
        (membership_pb2.DESCRIPTOR, messages.Withdraw, 2 * KIB),
        (membership_pb2.DESCRIPTOR, messages.WarmupDone, KIB),
        (membership_pb2.DESCRIPTOR, messages.Recount, KIB),
        (membership_pb2.DESCRIPTOR, messages.OwnerOrder, KIB),
        (membership_pb2.DESCRIPTOR, messages.Invitation, KIB),
        (membership_pb2.DESCRIPTOR, messages.Revocation, KIB),
        (coordinator_pb2.DESCRIPTOR, commands.Genesis, 8 * MIB),
        (coordinator_pb2.DESCRIPTOR, commands.Command, COMMAND_BYTES + KIB),
        *((coordinator_pb2.DESCRIPTOR, command, COMMAND_BYTES) for command in COMMANDS),
        (coordinator_pb2.DESCRIPTOR, records.StateRecord, 256 * MIB),
        (coordinator_pb2.DESCRIPTOR, records.Account, 2 * KIB),
        (discovery_pb2.DESCRIPTOR, messages.PeerRecord, 4 * KIB),
        (discovery_pb2.DESCRIPTOR, messages.RunListing, KIB),
        (discovery_pb2.DESCRIPTOR, messages.InviteCode, KIB),
        (consensus_pb2.DESCRIPTOR, messages.Block, GOSSIP_BODY_BYTES - KIB),
        (consensus_pb2.DESCRIPTOR, messages.Proposal, GOSSIP_BODY_BYTES),
        (consensus_pb2.DESCRIPTOR, messages.Vote, KIB),
        (consensus_pb2.DESCRIPTOR, messages.Certificate, 32 * KIB),
        (consensus_pb2.DESCRIPTOR, messages.DecidedBlock, 96 * KIB),
        (consensus_pb2.DESCRIPTOR, messages.Anchor, 8 * MIB - KIB),  # fits a frame of the log
        (consensus_pb2.DESCRIPTOR, messages.StoredStatement, MIB),
        (blob_pb2.DESCRIPTOR, messages.BlobHeader, 8 * MIB),
        (blob_pb2.DESCRIPTOR, messages.ChunkManifest, 3 * MIB + 192 * KIB),
        (anti_entropy_pb2.DESCRIPTOR, messages.AntiEntropyDigest, GOSSIP_BODY_BYTES),
        (bulk_pb2.DESCRIPTOR, requests.BlobRequest, KIB),
        (bulk_pb2.DESCRIPTOR, requests.ExcerptRequest, KIB),
        (bulk_pb2.DESCRIPTOR, requests.HaveRequest, 64 * KIB),
        (bulk_pb2.DESCRIPTOR, requests.HaveReply, MIB),
        (bulk_pb2.DESCRIPTOR, requests.ChunkRequest, 4 * KIB),
        (bulk_pb2.DESCRIPTOR, requests.LogRequest, KIB),
        (bulk_pb2.DESCRIPTOR, requests.DataRequest, 2 * KIB),
        (bulk_pb2.DESCRIPTOR, requests.PullRequest, 256 * KIB),
        (bulk_pb2.DESCRIPTOR, requests.PushReply, KIB),
        (bulk_pb2.DESCRIPTOR, requests.DescribeRequest, KIB),
        (bulk_pb2.DESCRIPTOR, requests.JoinerPass, KIB),
        (bulk_pb2.DESCRIPTOR, requests.AdmissionRequest, KIB),
        (bulk_pb2.DESCRIPTOR, requests.AdmissionReply, KIB),
        (bulk_pb2.DESCRIPTOR, requests.RunDescription, 10 * MIB),
        (gossip_pb2.DESCRIPTOR, requests.Subscription, 20 * KIB),
        (gossip_pb2.DESCRIPTOR, requests.GossipFrame, 65 * KIB),
        (hub_pb2.DESCRIPTOR, requests.HubRequest, KIB),
        (hub_pb2.DESCRIPTOR, requests.HubReply, KIB),
        (hub_pb2.DESCRIPTOR, requests.Introduction, KIB),
    )
}


def encode(message: Any) -> bytes:
    """Return a message's canonical bytes. Raises ValueError if it is invalid or too large."""
    spec = SPECS[type(message)]
    data: bytes = spec.converter.to_proto(message).SerializeToString(deterministic=True)
    if len(data) > spec.max_bytes:
        name = type(message).__name__
        raise ValueError(f"{name} of {len(data)} bytes, at most {spec.max_bytes} are allowed")
    return data


def decode(message_type: type[MessageT], data: bytes) -> MessageT:
    """Parse untrusted bytes. Raises WireError unless they are a valid, canonical encoding."""
    spec, name = SPECS[message_type], message_type.__name__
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


def cached_by_identity(
    maxsize: int,
) -> Callable[[Callable[[MessageT], ResultT]], Callable[[MessageT], ResultT]]:
    """Memoize a function of one immutable message by `id`, for messages that are costly to hash."""

    def decorate(compute: Callable[[MessageT], ResultT]) -> Callable[[MessageT], ResultT]:
        known: dict[
            int, tuple[MessageT, ResultT]
        ] = {}  # keeps the messages alive, so no id is reused

        def find(message: MessageT) -> ResultT:
            entry = known.get(id(message))
            if entry is None:
                if len(known) >= maxsize:
                    known.clear()
                entry = known[id(message)] = (message, compute(message))
            return entry[1]

        return find

    return decorate
