"""The messages of the protocol as frozen dataclasses, one for each in proto/psyche/v1.

Field names are those of the .proto files; field types say what the bytes must be (a BlobHash has
32 of them, a PeerId travels as its public key). The codec turns one into the other.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import IntEnum

from psyche_p2p.ids import (
    BatchInterval,
    BlobHash,
    BlockHash,
    EpochIndex,
    Height,
    ParamRoot,
    PeerId,
    RoundIndex,
    RunId,
    SchemaHash,
    SeedSignature,
    Signature,
    StateRoot,
    Tier,
    View,
)
from psyche_p2p.version import PROTOCOL_VERSION


class Role(IntEnum):
    """What a member does."""

    TRAINER = 1
    WITNESS = 2


class Phase(IntEnum):
    """Where a run is in its life."""

    WAITING_FOR_MEMBERS = 1
    WARMUP = 2
    TRAIN = 3
    COOLDOWN = 4
    PAUSED = 5
    FINISHED = 6


class OwnerAction(IntEnum):
    """What an owner can order."""

    PAUSE = 1
    RESUME = 2
    BAN = 3
    INVITE = 4


class Denial(IntEnum):
    """The reason why a key may not join a run."""

    NOT_INVITED = 1
    BLOCKED = 2
    EJECTED = 3
    OTHER_RUN = 4
    FORGED = 5
    NOT_AN_INVITER = 6
    EXPIRED = 7
    REVOKED = 8
    USED_UP = 9
    TOO_MANY_DELEGATES = 10


class VoteStep(IntEnum):
    """Which of the two votes of a view this is."""

    PREVOTE = 1
    PRECOMMIT = 2


class BlobKind(IntEnum):
    """What a blob's sections hold."""

    UPDATE = 1
    TEACHER_TARGETS = 2
    PARAMETERS = 3
    CHECKPOINT_SHARD = 4


@dataclass(frozen=True, slots=True)
class Commitment:
    """A trainer's promise: this blob, and no other, is my contribution for this batch."""

    epoch: EpochIndex
    round: RoundIndex
    batch: BatchInterval
    blob_hash: BlobHash
    size_bytes: int
    payload_hash: BlobHash
    tokens_per_s: int
    needs_previous: bool = False
    """It builds on its trainer's work of the round before, and is void if the log lacks that."""


@dataclass(frozen=True, slots=True)
class SignedCommitment:
    """The same with the proof that it was given."""

    commitment: Commitment
    signature: Signature


@dataclass(frozen=True, slots=True)
class AttestedBlob:
    """One blob a witness holds and found valid.

    With its payload: or its trainer could commit to it again, with the payload of somebody else.
    """

    batch: BatchInterval
    trainer: PeerId
    blob_hash: BlobHash
    payload_hash: BlobHash


@dataclass(frozen=True, slots=True)
class Attestation:
    """A witness's word for what it holds, and for the parameters it reached.

    `blobs` stand by rising batch, then by hashes: only that order can be counted in a block.
    `param_roots` go from the smallest tier's to that of the witness's own tier, the order in which
    each contains the one before; a witness without a model names none.

    `pace_ms` is how long the round takes if nobody waits for the slowest trainers, as many as may
    lie: until the others' updates are here, and as long again as the last round then took to close.
    0 while that is not known.

    `transfer_percent` is how long updates take to come, of the time that a usual batch takes to
    train; 0 while that is not known.
    """

    epoch: EpochIndex
    round: RoundIndex
    blobs: tuple[AttestedBlob, ...]
    param_round: RoundIndex
    param_roots: tuple[ParamRoot, ...]
    pace_ms: int
    transfer_percent: int


@dataclass(frozen=True, slots=True)
class Refusal:
    """A witness's word that a teacher's targets are not what the log says they must be."""

    epoch: EpochIndex
    round: RoundIndex
    batch: BatchInterval
    teacher: PeerId
    blob_hash: BlobHash


@dataclass(frozen=True, slots=True)
class Verdict:
    """What came of repeating a trainer's audited rounds: its auditor's word, or a judge's."""

    peer: PeerId
    first_round: RoundIndex
    is_failed: bool


@dataclass(frozen=True, slots=True)
class Capabilities:
    """What a machine can do, in its own words."""

    tokens_per_s: int
    memory_bytes: int
    device: str


@dataclass(frozen=True, slots=True)
class Invitation:
    """The right of the holder of `key` to bring `uses` peers into a run before it expires."""

    run_id: RunId
    inviter: PeerId
    key: PeerId
    expires_ms: int
    uses: int


@dataclass(frozen=True, slots=True)
class SignedInvitation:
    """An invitation with its inviter's signature."""

    invitation: Invitation
    signature: Signature


@dataclass(frozen=True, slots=True)
class Ticket:
    """An invitation, bound by a signature of its key to the one peer that presents it."""

    signed: SignedInvitation
    proof: Signature


@dataclass(frozen=True, slots=True)
class Revocation:
    """A request of the owner or the inviter to void the remaining uses of an invitation."""

    signed: SignedInvitation


@dataclass(frozen=True, slots=True)
class Join:
    """A peer asks to take part."""

    roles: tuple[Role, ...]
    tier: Tier
    capabilities: Capabilities
    addresses: tuple[str, ...]
    tls_fingerprint: BlobHash
    schema_hash: SchemaHash
    nonce: int
    name: str = ""
    """What people call the peer; anybody may take any name."""
    protocol_version: int = PROTOCOL_VERSION
    """The version of the peer's software, never copied from the run's configuration."""
    ticket: Ticket | None = None


@dataclass(frozen=True, slots=True)
class Withdraw:
    """A member leaves of its own will."""

    epoch: EpochIndex
    reason: str
    nonce: int


@dataclass(frozen=True, slots=True)
class WarmupDone:
    """A peer has the model that the next epoch begins with, or, with zeros, that of this one."""

    epoch: EpochIndex
    param_round: RoundIndex
    param_root: ParamRoot


@dataclass(frozen=True, slots=True)
class Recount:
    """What the parameters come to, found by applying the last rounds again to those agreed on."""

    epoch: EpochIndex
    param_round: RoundIndex
    param_roots: tuple[ParamRoot, ...]


@dataclass(frozen=True, slots=True)
class OwnerOrder:
    """The run's owner pauses or resumes it, or says who may take part."""

    action: OwnerAction
    nonce: int
    peer: PeerId | None = None


@dataclass(frozen=True, slots=True)
class PeerRecord:
    """What a peer publishes about itself in the DHT."""

    instance: int
    roles: tuple[Role, ...]
    tier: Tier
    addresses: tuple[str, ...]
    bulk_addresses: tuple[str, ...]
    certificate: bytes
    certificate_signature: Signature
    joiner_addresses: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class RunListing:
    """Which run a peer is in, for those who look for one by name."""

    run_id: RunId
    name: str


@dataclass(frozen=True, slots=True)
class Endpoint:
    """A peer, and the binary multiaddrs at which it answers."""

    peer: PeerId
    addresses: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class Voucher:
    """A signed invitation with its secret, less the fields that its invite code implies."""

    inviter: PeerId
    secret: bytes = field(repr=False)
    expires_ms: int
    uses: int
    signature: Signature


@dataclass(frozen=True, slots=True)
class InviteCode:
    """A run's id, peers to bootstrap from, a trusted block, and perhaps the right to join."""

    run_id: RunId
    doors: tuple[Endpoint, ...]
    height: Height | None
    block_hash: BlockHash | None
    voucher: Voucher | None = None
    lan_token: bytes = b""
    """Sent only by mDNS: it lets a peer on the LAN ask the owner for an invitation."""


@dataclass(frozen=True, slots=True)
class RelayListing:
    """Where a relay listens that serves the runs of this network."""

    address: str


@dataclass(frozen=True, slots=True)
class Block:
    """One entry of the run's log. Agreement does not look inside the commands."""

    height: Height
    prev_hash: BlockHash
    view: View
    proposer: PeerId
    time_ms: int
    seed: BlobHash
    seed_signature: SeedSignature
    commands: tuple[bytes, ...]
    state_root: StateRoot


@dataclass(frozen=True, slots=True)
class Proposal:
    """A proposer's block for a view; `valid_view` is set when the block had a quorum before."""

    height: Height
    view: View
    valid_view: View | None
    block: Block


@dataclass(frozen=True, slots=True)
class Vote:
    """A prevote or precommit, for a block or (None) for no block."""

    height: Height
    view: View
    step: VoteStep
    block_hash: BlockHash | None


@dataclass(frozen=True, slots=True)
class VoteSignature:
    """A member's signature over the envelope of a precommit for the certificate's block."""

    voter: PeerId
    signature: Signature


@dataclass(frozen=True, slots=True)
class Certificate:
    """Proof that a quorum decided a block."""

    height: Height
    view: View
    block_hash: BlockHash
    signatures: tuple[VoteSignature, ...]


@dataclass(frozen=True, slots=True)
class DecidedBlock:
    """How a decided block travels."""

    block: Block
    certificate: Certificate


@dataclass(frozen=True, slots=True)
class StoredStatement:
    """A statement about to be sent, as the write-ahead log keeps it; never sent itself."""

    height: Height
    own: bytes
    reasons: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class TensorEntry:
    """A tensor at the blob's tier."""

    name: str
    shape: tuple[int, ...]
    dtype: str


@dataclass(frozen=True, slots=True)
class Section:
    """A stretch of the bytes that follow a blob's header."""

    name: str
    size_bytes: int


@dataclass(frozen=True, slots=True)
class CodecParameters:
    """How a teacher's logits in compact form are written."""

    name: str
    payload: str
    chunk_size: int
    top_k: int


MAX_DISTRUSTED = 32


@dataclass(frozen=True, slots=True)
class BlobHeader:
    """Everything a reader must trust about a blob; the blob's hash covers it."""

    version: int
    kind: BlobKind
    run_id: RunId
    epoch: EpochIndex
    round: RoundIndex
    batch: BatchInterval | None
    producer: PeerId | None
    tier: Tier
    schema_hash: SchemaHash
    codec: CodecParameters | None
    tensors: tuple[TensorEntry, ...]
    sections: tuple[Section, ...]
    tokens: int
    loss: float
    payload_hash: BlobHash
    lesson: SignedCommitment | None = None
    """To the teacher's targets that a student's update was made with."""
    base_precision: str = ""
    """In which an update's trainer has the model, if it trains adapters beside it."""
    param_round: int = 0
    """How many rounds the parameters had had that an update was trained from."""
    is_fresh: bool = False
    """Whether an update's trainer remembered nothing that it had not said yet."""
    distrusted: tuple[PeerId, ...] = ()
    """Whose votes an update's trainer finds to lead uphill."""


@dataclass(frozen=True, slots=True)
class ChunkManifest:
    """The hashes of a blob's chunks; the blob's hash is the hash of this message."""

    size_bytes: int
    chunks: tuple[BlobHash, ...]


@dataclass(frozen=True, slots=True)
class RoundDigest:
    """Hashes of the sorted ids of what a peer holds for one open round."""

    epoch: EpochIndex
    round: RoundIndex
    commitments: BlobHash
    attestations: BlobHash
    refusals: BlobHash


@dataclass(frozen=True, slots=True)
class AntiEntropyDigest:
    """What two peers compare, so that each can ask for what it lacks."""

    height: Height
    block_hash: BlockHash
    view: View
    votes: BlobHash
    rounds: tuple[RoundDigest, ...]
