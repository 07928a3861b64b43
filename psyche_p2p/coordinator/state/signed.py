"""Signed statements, and the injectable functions that sign and verify them."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, TypeAlias

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import BlockHash, PeerId, RunId, Signature, short_id
from psyche_p2p.wire.envelope import ENVELOPE_CONTEXT, Envelope, bytes_to_sign

# (signer, context, message, signature) -> bool, as `identity.verify`. Simulations may count
# signatures instead of computing them.
Verify: TypeAlias = Callable[[PeerId, str, bytes, bytes], bool]
Sign: TypeAlias = Callable[[str, bytes], Signature]


def trust(_signer: PeerId, _context: str, _message: bytes, _signature: bytes) -> bool:
    """Accept any signature: a Verify for statements whose envelopes were verified on arrival."""
    return True


@dataclass(frozen=True, slots=True)
class Signed:
    """A message with its sender and signature."""

    sender: PeerId
    message: Any
    signature: Signature


def as_signed(envelope: Envelope) -> Signed:
    """Strip an envelope down to its sender, message and signature."""
    return Signed(envelope.sender, envelope.message, envelope.signature)


def pick_one_per_sender(statements: Iterable[Signed]) -> dict[PeerId, Signed]:
    """Keep one statement per sender: the one with the highest signature, not the latest in time.

    So the choice does not depend on the order of arrival.
    """
    chosen: dict[PeerId, Signed] = {}
    for signed in sorted(statements, key=lambda statement: statement.signature):
        chosen[signed.sender] = signed
    return chosen


def require_signed(
    verify: Verify,
    scope: RunId | BlockHash,
    sender: PeerId,
    message: Any,
    signature: bytes,
) -> None:
    """Raise Rejected unless the sender signed this message in this scope.

    The scope is the genesis hash, or the run id for a join.
    """
    if verify is trust:  # avoids re-encoding the message
        return
    try:
        signed = bytes_to_sign(message, scope, sender)
    except ValueError as error:
        raise Rejected(f"a {type(message).__name__} that cannot be sent: {error}") from error
    if not verify(sender, ENVELOPE_CONTEXT, signed, signature):
        name = type(message).__name__
        raise Rejected(f"{short_id(sender)} did not sign this {name}")
