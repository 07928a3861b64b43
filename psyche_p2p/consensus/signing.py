"""Small interfaces for signing and verifying, which large simulations replace with stubs."""

from dataclasses import dataclass
from typing import Any, Protocol

from psyche_p2p.common.ids import BlockHash, PeerId, RunId, Signature
from psyche_p2p.coordinator import Verify
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.crypto.identity import verify as verify_signature
from psyche_p2p.wire import Envelope, Vote, open_envelope, seal
from psyche_p2p.wire.envelope import ENVELOPE_CONTEXT, bytes_to_sign


class Signer(Protocol):
    """A peer's ability to sign envelopes."""

    @property
    def peer(self) -> PeerId:
        """The signing peer's id."""

    def seal(self, message: Any) -> Envelope:
        """Wrap a message in a signed envelope."""


@dataclass(frozen=True, slots=True)
class IdentitySigner:
    """Signs with the peer's Ed25519 key."""

    identity: Identity
    run_id: RunId
    genesis: BlockHash | None = None
    """None for a signer of joins only."""

    @property
    def peer(self) -> PeerId:
        return self.identity.peer_id

    def sign(self, context: str, message: bytes) -> Signature:
        """Sign raw bytes in a context, outside any envelope."""
        return self.identity.sign(context, message)

    def seal(self, message: Any) -> Envelope:
        sealed = seal(message, self.run_id, self.identity, self.genesis)
        return open_envelope(sealed, self.run_id)


@dataclass(frozen=True, slots=True)
class SignatureChecker:
    """Checks the signatures that certificates carry without their envelopes."""

    scope: RunId | BlockHash
    """The hash that the signatures are bound to: in a run, the hash of its genesis."""
    verify: Verify = verify_signature

    def is_signed(self, vote: Vote, voter: PeerId, signature: bytes) -> bool:
        """Return True if the voter signed the envelope of this vote."""
        signed = bytes_to_sign(vote, self.scope, voter)
        return self.verify(voter, ENVELOPE_CONTEXT, signed, signature)
