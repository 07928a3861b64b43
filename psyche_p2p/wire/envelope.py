"""Signed envelopes, which bind a message to its sender and run, and their validation outcomes.

Checks run from the cheapest to the most expensive.
"""

from dataclasses import dataclass
from enum import Enum
from typing import Any

from google.protobuf.message import DecodeError

from psyche_p2p.common.errors import WireCode, WireError
from psyche_p2p.common.ids import (
    SIGNATURE_BYTES,
    BlockHash,
    PeerId,
    PublicKey,
    RunId,
    Signature,
    peer_id_from_public_key,
    public_key_from_peer_id,
)
from psyche_p2p.common.version import PROTOCOL_VERSION
from psyche_p2p.crypto.hashing import DIGEST_BYTES, hash_bytes
from psyche_p2p.crypto.identity import Identity, is_acceptable_key, verify
from psyche_p2p.wire.codec import cached_by_identity, decode, encode
from psyche_p2p.wire.generated import envelope_pb2
from psyche_p2p.wire.messages import BODIES, KINDS, Kind

MAX_ENVELOPE_BYTES = 64 * 1024
ENVELOPE_CONTEXT = "envelope"


@dataclass(frozen=True, slots=True)
class Envelope:
    """A message whose signature has been checked."""

    id: bytes
    """The hash of the envelope's bytes, independent of the peer that relayed it."""
    run_id: RunId
    genesis: BlockHash | None
    """The genesis hash that it is bound to; None for joins."""
    kind: Kind
    sender: PeerId
    message: Any
    signature: Signature
    raw: bytes
    """The envelope as received, to be relayed or kept as evidence."""

    def is_of(self, genesis: BlockHash) -> bool:
        """Return True if it is bound to this genesis, or is a join, which is valid for any."""
        return self.genesis == genesis or self.kind is Kind.JOIN


class Outcome(Enum):
    """The validation result of a received message, as in libp2p's gossipsub."""

    ACCEPT = "accept"
    """Process it and relay it."""
    IGNORE = "ignore"
    """Drop it without penalty: late, early or a duplicate."""
    REJECT = "reject"
    """No honest peer sends this."""


def seal(
    message: Any, run_id: RunId, identity: Identity, genesis: BlockHash | None = None
) -> bytes:
    """Sign a message and return the bytes of its envelope.

    The signature is bound to `genesis`: a Byzantine founder may sign two geneses for one run id,
    and an honest peer's statement under the first must prove nothing under the second. A join is
    bound only to the run id, since a joining peer may not know the genesis yet.
    """
    kind = KINDS[type(message)]
    body = encode(message)
    bound_to = None if kind is Kind.JOIN else genesis
    proto = envelope_pb2.SignedEnvelope(
        version=PROTOCOL_VERSION,
        run_id=run_id,
        kind=kind,
        body=body,
        sender=identity.public_key,
        signature=identity.sign(
            ENVELOPE_CONTEXT, _signed_part(bound_to or run_id, kind, identity.public_key, body)
        ),
        genesis=bound_to or b"",
    )
    return proto.SerializeToString(deterministic=True)


def open_envelope(data: bytes, run_id: RunId) -> Envelope:
    """Parse and verify an untrusted envelope. Raises WireError if anything is invalid."""
    proto = _parse(data)
    kind = _require_known(proto)
    _require_canonical(proto, data)
    if proto.run_id != run_id:
        raise WireError(WireCode.WRONG_RUN, "an envelope of another run")
    message_type, max_bytes = BODIES[kind]
    if len(proto.body) > max_bytes:
        raise WireError(WireCode.TOO_LARGE, f"{kind.name} of {len(proto.body)} bytes")
    sender = PublicKey(proto.sender)
    signed = _signed_part(proto.genesis or run_id, kind, sender, proto.body)
    if not verify(sender, ENVELOPE_CONTEXT, signed, proto.signature):
        raise WireError(WireCode.BAD_SIGNATURE, "the sender did not sign this")
    return Envelope(
        id=hash_bytes(data),
        run_id=run_id,
        genesis=BlockHash(proto.genesis) if proto.genesis else None,
        kind=kind,
        sender=peer_id_from_public_key(sender),
        message=decode(message_type, proto.body),
        signature=Signature(proto.signature),
        raw=data,
    )


_encode_once = cached_by_identity(maxsize=64)(encode)  # a whole quorum may sign one statement


def bytes_to_sign(message: Any, scope: RunId | BlockHash, sender: PeerId) -> bytes:
    """Return the bytes that the sender of this message signs in the context "envelope".

    The scope is the genesis hash, or the run id for joins.
    """
    public_key = public_key_from_peer_id(sender)
    return _signed_part(scope, KINDS[type(message)], public_key, _encode_once(message))


def _parse(data: bytes) -> envelope_pb2.SignedEnvelope:
    if len(data) > MAX_ENVELOPE_BYTES:
        cause = f"an envelope of {len(data)} bytes, at most {MAX_ENVELOPE_BYTES} are allowed"
        raise WireError(WireCode.TOO_LARGE, cause)
    try:
        proto = envelope_pb2.SignedEnvelope.FromString(data)
    except DecodeError as error:
        raise WireError(WireCode.MALFORMED, "not an envelope") from error
    if proto.version != PROTOCOL_VERSION:
        cause = f"protocol version {proto.version}, this peer speaks {PROTOCOL_VERSION}"
        older = "the sender" if proto.version < PROTOCOL_VERSION else "this peer"
        raise WireError(WireCode.UNKNOWN_VERSION, cause, f"{older} must update psyche-p2p")
    return proto


def _require_known(proto: envelope_pb2.SignedEnvelope) -> Kind:
    lengths = (len(proto.run_id), len(proto.signature))
    if lengths != (DIGEST_BYTES, SIGNATURE_BYTES) or not is_acceptable_key(proto.sender):
        raise WireError(WireCode.OUT_OF_RANGE, "invalid run id, sender key or signature length")
    try:
        kind = Kind(proto.kind)
    except ValueError as error:
        raise WireError(WireCode.UNKNOWN_KIND, f"kind {proto.kind}") from error
    allowed_lengths = (0,) if kind is Kind.JOIN else (0, DIGEST_BYTES)
    if len(proto.genesis) not in allowed_lengths:
        raise WireError(WireCode.OUT_OF_RANGE, "a malformed genesis hash, or one in a join")
    return kind


def _require_canonical(proto: envelope_pb2.SignedEnvelope, data: bytes) -> None:
    """Require the canonical encoding: the signature does not cover how the envelope is encoded."""
    again = envelope_pb2.SignedEnvelope(
        version=proto.version,
        run_id=proto.run_id,
        kind=proto.kind,
        body=proto.body,
        sender=proto.sender,
        signature=proto.signature,
        genesis=proto.genesis,
    )
    if again.SerializeToString(deterministic=True) != data:
        raise WireError(WireCode.NOT_CANONICAL, "an envelope in another form than the canonical")


def _signed_part(scope: bytes, kind: int, sender: PublicKey, body: bytes) -> bytes:
    """Return what a signature covers: it holds for no other run, version, kind or sender."""
    header = PROTOCOL_VERSION.to_bytes(4, "little") + int(kind).to_bytes(4, "little")
    return scope + header + sender + body
