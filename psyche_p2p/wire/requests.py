"""Point-to-point requests and responses: the bulk plane, the relay, and dial-back.

One dataclass for each message in proto/psyche/v1/bulk.proto, relay.proto and reachability.proto.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum

from psyche_p2p.ids import BlobHash, EpochIndex, Height, PeerId, RoundIndex, RunId, Signature, Tier
from psyche_p2p.wire.messages import Denial, SignedInvitation, Ticket

# The bulk plane


class Topic(IntEnum):
    """The kind of statements in a StatementSet."""

    COMMITMENTS = 1
    ATTESTATIONS = 2
    REFUSALS = 3
    VOTES = 4


@dataclass(frozen=True, slots=True)
class BlobRequest:
    """A request for one blob's manifest."""

    blob_hash: BlobHash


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
class AdmissionRequest:
    """A joining peer's question whether a join of its key would be accepted."""

    run_id: RunId
    shown: JoinerPass
    name: str
    lan_token: bytes


@dataclass(frozen=True, slots=True)
class AdmissionReply:
    """The answer to an AdmissionRequest. It is a hint: only the log admits a peer."""

    denial: Denial | None = None
    is_pending: bool = False
    granted: SignedInvitation | None = None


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
    """A peer's description of its run: canonical config, encoded genesis and its certificate."""

    config: bytes
    genesis: bytes | None
    founding: bytes | None
    height: Height
    offers: tuple[ParameterOffer, ...]
    losses: tuple[LossReport, ...] = ()


# The relay


class RelayPurpose(IntEnum):
    """The operation that a relay ticket authorizes."""

    LISTEN = 1
    DIAL = 2
    ACCEPT = 3


class RelayService(IntEnum):
    """The service that a relayed dial targets."""

    MEMBERS = 1
    JOINERS = 2
    ECHO = 3


class RelayCode(IntEnum):
    """The relay's answer to a ticket."""

    OK = 1
    BAD_TICKET = 2
    NOT_A_MEMBER = 3
    NOT_LISTENING = 4
    BUSY = 5
    NO_ANSWER = 6


@dataclass(frozen=True, slots=True)
class RelayHello:
    """The relay's first message on every connection."""

    relay: PeerId
    challenge: BlobHash


@dataclass(frozen=True, slots=True)
class RelayTicket:
    """A peer's request for one operation, bound to one relay and one connection."""

    run_id: RunId
    peer: PeerId
    relay: PeerId
    challenge: BlobHash
    purpose: RelayPurpose
    target: PeerId | None
    call: BlobHash | None
    life_s: int
    service: RelayService | None = None


@dataclass(frozen=True, slots=True)
class SignedRelayTicket:
    """A ticket's bytes and its peer's signature over them."""

    ticket: bytes
    signature: Signature


@dataclass(frozen=True, slots=True)
class RelayAnswer:
    """The relay's response to a ticket."""

    code: RelayCode


@dataclass(frozen=True, slots=True)
class RelayCall:
    """A notification to a listening peer that a caller is waiting."""

    call: BlobHash
    caller: PeerId
    service: RelayService


# Reachability


class DialOutcome(IntEnum):
    """The result of a dial-back."""

    REACHED = 1
    REFUSED = 2
    TIMED_OUT = 3
    UNREACHABLE = 4
    SOMEONE_ELSE = 5


@dataclass(frozen=True, slots=True)
class DialBackRequest:
    """A request to dial the sender's address on these ports and check its TLS certificate."""

    tls_fingerprint: BlobHash
    ports: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class PortOutcome:
    """The dial-back result for one port."""

    port: int
    outcome: DialOutcome


@dataclass(frozen=True, slots=True)
class DialBackReport:
    """The requester's observed address, and the dial-back result for each port."""

    observed_host: str
    outcomes: tuple[PortOutcome, ...]
