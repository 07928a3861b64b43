"""Point-to-point requests and responses: the bulk plane, hubs, and the streams of gossip.

One dataclass for each message in proto/psyche/v1/bulk.proto, hub.proto and gossip.proto.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum

from psyche_p2p.common.ids import (
    BlobHash,
    EpochIndex,
    Height,
    PeerId,
    RoundIndex,
    RunId,
    Signature,
    Tier,
)
from psyche_p2p.wire.messages import Denial, SignedInvitation, Ticket

# The bulk plane


class Topic(IntEnum):
    """The kind of statements in a StatementSet."""

    COMMITMENTS = 1
    ATTESTATIONS = 2
    VOTES = 4


@dataclass(frozen=True, slots=True)
class BlobRequest:
    """A request for one blob's manifest."""

    blob_hash: BlobHash


@dataclass(frozen=True, slots=True)
class ExcerptRequest:
    """A request for a piece's table and the stripe at one place in it."""

    blob_hash: BlobHash
    place: int


@dataclass(frozen=True, slots=True)
class HaveRequest:
    """A request for the chunks that a peer holds of these blobs."""

    blob_hashes: tuple[BlobHash, ...]


@dataclass(frozen=True, slots=True)
class Holding:
    """A bitmap of the chunks that a peer holds of one blob, lowest bit first."""

    chunk_count: int
    chunks: bytes


@dataclass(frozen=True, slots=True)
class HaveReply:
    """One Holding per requested blob, in request order."""

    holdings: tuple[Holding, ...]


@dataclass(frozen=True, slots=True, order=True)
class ChunkRange:
    """The chunks `first` to `first + count - 1`."""

    first: int
    count: int


@dataclass(frozen=True, slots=True)
class ChunkRequest:
    """A request for chunks of a blob, to be sent in this order."""

    blob_hash: BlobHash
    ranges: tuple[ChunkRange, ...]


@dataclass(frozen=True, slots=True)
class LogRequest:
    """A request for decided blocks from a height on."""

    first_height: Height
    count: int


@dataclass(frozen=True, slots=True)
class JoinerPass:
    """A joining peer's proof of its key and its invitation, valid at one called peer."""

    peer: PeerId
    ticket: Ticket | None
    signature: Signature


@dataclass(frozen=True, slots=True)
class Knock:
    """A request for an invitation: a SPAKE2 message and, once it is answered, proof of the key."""

    name: str
    pake: bytes
    proof: bytes
    is_follower: bool
    needs_proof: bool = False
    """True if the joiner wants the owner's proof of the code, even if it is welcome without."""


@dataclass(frozen=True, slots=True)
class KnockAnswer:
    """The owner's SPAKE2 message, its proof of the key, and its signature of the exchange."""

    pake: bytes
    proof: bytes
    signature: Signature


@dataclass(frozen=True, slots=True)
class AdmissionRequest:
    """A joining peer's question whether a join of its key would be accepted."""

    run_id: RunId
    shown: JoinerPass
    knock: Knock | None = None


@dataclass(frozen=True, slots=True)
class AdmissionReply:
    """The answer to an AdmissionRequest. It is a hint: only the log admits a peer."""

    denial: Denial | None = None
    is_pending: bool = False
    granted: SignedInvitation | None = None
    answer: KnockAnswer | None = None


@dataclass(frozen=True, slots=True)
class DataRequest:
    """A request for part of a run's token file or base model, or for a whole index of them."""

    run_id: RunId
    name: str
    start: int


@dataclass(frozen=True, slots=True)
class StatementSet:
    """The ids of the statements a peer holds about one round, or (votes) one height."""

    topic: Topic
    epoch: EpochIndex
    index: int
    ids: tuple[BlobHash, ...]


@dataclass(frozen=True, slots=True)
class PullRequest:
    """The statements that the sender holds; the receiver returns those missing from these sets."""

    sets: tuple[StatementSet, ...]


@dataclass(frozen=True, slots=True)
class TimeReply:
    """A peer's wall clock."""

    time_ms: int


@dataclass(frozen=True, slots=True)
class PushReply:
    """The numbers of pushed statements that were accepted and ignored."""

    accepted: int
    ignored: int


@dataclass(frozen=True, slots=True)
class DescribeRequest:
    """A request for a run's description; `tier` asks for weights of that tier as well."""

    run_id: RunId
    tier: Tier | None


@dataclass(frozen=True, slots=True)
class ParameterOffer:
    """A blob with the weights of a tier after `param_round` rounds."""

    tier: Tier
    param_round: RoundIndex
    blob_hash: BlobHash
    size_bytes: int


@dataclass(frozen=True, slots=True)
class LossReport:
    """A tier's held-out loss after `rounds` rounds; without a tier, the training loss."""

    tier: Tier | None
    rounds: RoundIndex
    loss: float


@dataclass(frozen=True, slots=True)
class RunDescription:
    """A peer's description of its run: canonical config, encoded genesis and its signature."""

    config: bytes
    genesis: bytes | None
    signature: Signature | None
    height: Height
    offers: tuple[ParameterOffer, ...]
    losses: tuple[LossReport, ...] = ()


# Hubs


class Service(IntEnum):
    """The gRPC server at the end of a stream."""

    MEMBERS = 1
    JOINERS = 2


@dataclass(frozen=True, slots=True)
class HubRequest:
    """A request to a hub for a hole punch or a stream to `peer`, or for a dial-back to `port`."""

    peer: PeerId | None = None
    service: Service | None = None
    port: int = 0


@dataclass(frozen=True, slots=True)
class HubReply:
    """A hub's answer, with the address at which it sees the peer, or for a dial-back the caller."""

    address: bytes
    is_granted: bool


@dataclass(frozen=True, slots=True)
class Introduction:
    """A hub's notice that `peer`, which it sees at `address`, wants a hole punch or a stream."""

    peer: PeerId
    address: bytes
    service: Service | None


# Gossip

GOSSIP_PROTOCOL = "/psyche/gossip/1"


@dataclass(frozen=True, slots=True)
class Subscription:
    """A request for a run's gossip, but for that of the authors which the sender hears directly."""

    run_id: RunId
    heard: tuple[PeerId, ...]


@dataclass(frozen=True, slots=True)
class GossipFrame:
    """An envelope, signed by the peer that first broadcast it, whose rate limit it counts for."""

    author: PeerId
    time_ms: int
    data: bytes
    signature: Signature
