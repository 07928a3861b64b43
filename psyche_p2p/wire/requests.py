"""What two peers ask each other directly: over the bulk plane, through a relay, or to be dialled.

One message for each in proto/psyche/v1/bulk.proto, relay.proto and reachability.proto.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum

from psyche_p2p.ids import BlobHash, EpochIndex, Height, PeerId, RoundIndex, RunId, Signature, Tier
from psyche_p2p.wire.messages import Denial, SignedInvitation, Ticket

# The bulk plane


class Topic(IntEnum):
    """What a set of statements is about."""

    COMMITMENTS = 1
    ATTESTATIONS = 2
    REFUSALS = 3
    VOTES = 4


@dataclass(frozen=True, slots=True)
class BlobRequest:
    """One blob."""

    blob_hash: BlobHash


@dataclass(frozen=True, slots=True)
class HaveRequest:
    """What do you have of these blobs?"""

    blob_hashes: tuple[BlobHash, ...]


@dataclass(frozen=True, slots=True)
class Holding:
    """What a peer has of one blob: a bit for each chunk, lowest bit first."""

    chunk_count: int
    chunks: bytes


@dataclass(frozen=True, slots=True)
class HaveReply:
    """A holding for each blob asked about, in that order."""

    holdings: tuple[Holding, ...]


@dataclass(frozen=True, slots=True, order=True)
class ChunkRange:
    """The chunks `first` to `first + count - 1`."""

    first: int
    count: int


@dataclass(frozen=True, slots=True)
class ChunkRequest:
    """Some chunks of a blob, to be sent in this order."""

    blob_hash: BlobHash
    ranges: tuple[ChunkRange, ...]


@dataclass(frozen=True, slots=True)
class LogRequest:
    """Decided blocks from a height on."""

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
    """A part of a run's token file or model, or the whole of what says which blocks there are."""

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
    """What the sender has: the other hands over what is not in these sets."""

    sets: tuple[StatementSet, ...]


@dataclass(frozen=True, slots=True)
class PushReply:
    """How many pushed statements were new and good, and how many were known or of no use."""

    accepted: int
    ignored: int


@dataclass(frozen=True, slots=True)
class DescribeRequest:
    """What is the run of this id? With a tier, parameters of it are needed."""

    run_id: RunId
    tier: Tier | None


@dataclass(frozen=True, slots=True)
class ParameterOffer:
    """A blob that holds the model at a tier as it was after so many rounds (`param_round`)."""

    tier: Tier
    param_round: RoundIndex
    blob_hash: BlobHash
    size_bytes: int


@dataclass(frozen=True, slots=True)
class LossReport:
    """The held-out loss of a tier after so many rounds; without a tier, the training loss."""

    tier: Tier | None
    rounds: RoundIndex
    loss: float


@dataclass(frozen=True, slots=True)
class RunDescription:
    """What a peer says of its run: `config` is canonical, `genesis` and `founding` are encoded."""

    config: bytes
    genesis: bytes | None
    founding: bytes | None
    height: Height
    offers: tuple[ParameterOffer, ...]
    losses: tuple[LossReport, ...] = ()


# The relay


class RelayPurpose(IntEnum):
    """What a ticket opens."""

    LISTEN = 1
    DIAL = 2
    ACCEPT = 3


class RelayService(IntEnum):
    """What a dial is for."""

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
    """The relay's first words to every connection."""

    relay: PeerId
    challenge: BlobHash


@dataclass(frozen=True, slots=True)
class RelayTicket:
    """A peer's right to one thing at one relay on one connection."""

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
    """Whether the ticket was accepted."""

    code: RelayCode


@dataclass(frozen=True, slots=True)
class RelayCall:
    """Someone waits for the listening peer."""

    call: BlobHash
    caller: PeerId
    service: RelayService


# Reachability


class DialOutcome(IntEnum):
    """What a peer found when it dialled back."""

    REACHED = 1
    REFUSED = 2
    TIMED_OUT = 3
    UNREACHABLE = 4
    SOMEONE_ELSE = 5


@dataclass(frozen=True, slots=True)
class DialBackRequest:
    """Dial the address this comes from, on these ports, and look whose certificate is there."""

    tls_fingerprint: BlobHash
    ports: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class PortOutcome:
    """What was found on one port."""

    port: int
    outcome: DialOutcome


@dataclass(frozen=True, slots=True)
class DialBackReport:
    """From which address the request came, and what was found there."""

    observed_host: str
    outcomes: tuple[PortOutcome, ...]
