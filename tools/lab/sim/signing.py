"""Keys of simulated peers: real ones, or cheap fake signatures.

A fake ("counted") signature is a hash of signer and content. That is unforgeable within the
simulation, because a Byzantine peer is given no other peer's keys.
"""

from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any

from psyche_p2p.common.errors import WireError
from psyche_p2p.common.ids import BlockHash, PeerId, RunId, Signature
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.crypto.identity import Identity, count_signature_bytes
from psyche_p2p.crypto.identity import verify as verify_real
from psyche_p2p.wire import Envelope, Join, open_envelope
from psyche_p2p.wire.envelope import ENVELOPE_CONTEXT, bytes_to_sign
from psyche_p2p.wire.messages import KINDS

ENVELOPE_OVERHEAD_BYTES = 144
"""Version, run id, kind, sender, signature and field tags around what is signed."""


@dataclass(frozen=True, slots=True)
class CountedKeys:
    """Keys whose signatures cost one hash."""

    identity: Identity
    run_id: RunId
    genesis: BlockHash | None = None

    @property
    def peer(self) -> PeerId:
        return self.identity.peer_id

    def sign(self, context: str, message: bytes) -> Signature:
        return count_signature(self.peer, context, message)

    def seal(self, message: Any) -> Envelope:
        genesis = None if isinstance(message, Join) else self.genesis
        signed = bytes_to_sign(message, genesis or self.run_id, self.peer)
        signature = self.sign(ENVELOPE_CONTEXT, signed)
        raw = signed + signature + bytes(ENVELOPE_OVERHEAD_BYTES - len(signature))
        kind = KINDS[type(message)]
        return Envelope(
            hash_bytes(raw), self.run_id, genesis, kind, self.peer, message, signature, raw
        )


def count_signature(signer: PeerId, context: str, message: bytes) -> Signature:
    """Compute a fake signature, padded to the size of a real one."""
    digest = hash_bytes(f"{signer} {context} ".encode() + message)
    return Signature(digest.ljust(count_signature_bytes(context)))


def verify_counted(signer: PeerId, context: str, message: bytes, signature: bytes) -> bool:
    """Verify a fake signature."""
    return signature == count_signature(signer, context, message)


@dataclass
class Notary:
    """An envelope verifier shared by all peers, which caches each result."""

    run_id: RunId
    is_real: bool
    _opened: dict[bytes, bool] = field(default_factory=dict)

    def verify(self, signer: PeerId, context: str, message: bytes, signature: bytes) -> bool:
        check = verify_real if self.is_real else verify_counted
        return check(signer, context, message, signature)

    def is_genuine(self, envelope: Envelope) -> bool:
        """Return True if the envelope's signature is its sender's."""
        known = self._opened.get(envelope.id)
        if known is None:
            known = self._open(envelope)
            self._opened[envelope.id] = known
        return known

    def _open(self, envelope: Envelope) -> bool:
        if self.is_real:
            try:
                return open_envelope(envelope.raw, self.run_id) == envelope
            except WireError:
                return False
        scope = envelope.genesis or self.run_id
        signed = bytes_to_sign(envelope.message, scope, envelope.sender)
        return self.verify(envelope.sender, ENVELOPE_CONTEXT, signed, envelope.signature)


@lru_cache(maxsize=1024)
def make_identity(index: int) -> Identity:
    """Derive the identity of peer `index`."""
    return Identity.from_seed(index.to_bytes(32, "big"))
