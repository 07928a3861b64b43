"""Authentication on the bulk plane: pinned certificates, mutual TLS and per-call gates.

A member trusts the certificates of the current members and no CA. The TLS handshake alone is not
enough: a channel stays open after its peer has left that list, and a trusted certificate could sign
another one. So a *gate* checks on each call that the fingerprint of the caller's certificate is
still a member's.

gRPC can reload the list per handshake (`dynamic_ssl_server_credentials`), but that has a
use-after-free (github.com/grpc/grpc/issues/36693): a thousand simultaneous connections crashed the
process. So `BulkServer.renew` replaces the server when the list changes.
"""

import ssl
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Protocol

import grpc
from cryptography import x509

from psyche_p2p.common.clock import Clock
from psyche_p2p.common.errors import RemoteError
from psyche_p2p.common.ids import PeerId, short_id
from psyche_p2p.crypto.certificate import (
    TLS_SERVER_NAME,
    TlsCertificate,
    certificate_fingerprint,
    is_certificate_of,
)
from psyche_p2p.net.bulk.protocol import PASS_METADATA, NotTrusted, channel_options
from psyche_p2p.wire import decode
from psyche_p2p.wire.requests import JoinerPass

MAX_CERTIFICATE_BYTES = 4096


@dataclass(frozen=True, slots=True)
class PinnedCertificate:
    """A TLS certificate signed with its owner's identity key."""

    peer: PeerId
    pem: bytes
    fingerprint: bytes
    not_before_ms: int
    not_after_ms: int

    def is_valid_at(self, time_ms: int) -> bool:
        return self.not_before_ms <= time_ms <= self.not_after_ms


@dataclass(frozen=True, slots=True)
class _Snapshot:
    """An immutable trust state, swapped atomically: gRPC's threads read while the node writes."""

    members: dict[bytes, PinnedCertificate]
    roots_pem: bytes


class MemberTrust:
    """The trust store of the current members' certificates."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._snapshot = _Snapshot({}, b"")

    def replace(self, members: Iterable[PinnedCertificate]) -> None:
        """Replace the trusted certificates, effective from the next handshake and call."""
        by_fingerprint = {member.fingerprint: member for member in members}
        roots = b"".join(member.pem for member in by_fingerprint.values())
        self._snapshot = _Snapshot(by_fingerprint, roots)

    def roots_pem(self) -> bytes:
        """Return the trusted certificates as a PEM bundle."""
        return self._snapshot.roots_pem

    def find_member(self, fingerprint: bytes) -> PeerId | None:
        """Return the member with this certificate; None if it is unknown or not valid now."""
        member = self._snapshot.members.get(fingerprint)
        if member is None or not member.is_valid_at(self._clock.time_ms()):
            return None
        return member.peer


def pin_certificate(peer: PeerId, certificate_der: bytes, signature: bytes) -> PinnedCertificate:
    """Verify a peer's published certificate; raise RemoteError if the peer did not sign it."""
    is_too_large = len(certificate_der) > MAX_CERTIFICATE_BYTES
    if is_too_large or not is_certificate_of(peer, certificate_der, signature):
        raise RemoteError(f"this is not a certificate of peer {short_id(peer)}")
    certificate = x509.load_der_x509_certificate(certificate_der)
    return PinnedCertificate(
        peer=peer,
        pem=ssl.DER_cert_to_PEM_cert(certificate_der).encode(),
        fingerprint=certificate_fingerprint(certificate_der),
        not_before_ms=int(certificate.not_valid_before_utc.timestamp() * 1000),
        not_after_ms=int(certificate.not_valid_after_utc.timestamp() * 1000),
    )


def member_server_credentials(own: TlsCertificate, trust: MemberTrust) -> grpc.ServerCredentials:
    """Build mutual TLS credentials that require a current member's certificate."""
    # gRPC rejects an empty root list, so use our own certificate until there are members.
    roots = trust.roots_pem() or own.certificate_pem
    pair = (own.private_key_pem, own.certificate_pem)
    return grpc.ssl_server_credentials([pair], roots, require_client_auth=True)


def joiner_server_credentials(own: TlsCertificate) -> grpc.ServerCredentials:
    """Build TLS credentials that authenticate only the server."""
    return grpc.ssl_server_credentials([(own.private_key_pem, own.certificate_pem)])


def open_channel(
    address: str, server: PinnedCertificate, own: TlsCertificate | None
) -> grpc.aio.Channel:
    """Open a channel pinned to the server's certificate, presenting `own` if given."""
    pair = () if own is None else (own.private_key_pem, own.certificate_pem)
    credentials = grpc.ssl_channel_credentials(server.pem, *pair)
    options = [*channel_options(), ("grpc.ssl_target_name_override", TLS_SERVER_NAME)]
    return grpc.aio.secure_channel(address, credentials, options)


@dataclass(frozen=True, slots=True)
class Caller:
    """A caller's rate-limit key and, for a member, its peer id and certificate fingerprint."""

    key: str
    peer: PeerId | None
    fingerprint: bytes


class Gate(Protocol):
    """Per-call authorization."""

    def admit(self, context: Any) -> Caller:
        """Identify the caller of a gRPC call; raise NotTrusted if it is unauthorized."""

    def reauthorize(self, caller: Caller) -> None:
        """Raise NotTrusted if a caller has lost its authorization; checked per stream message."""


class MemberGate:
    """A gate that admits current members only."""

    def __init__(self, trust: MemberTrust) -> None:
        self._trust = trust

    def admit(self, context: Any) -> Caller:
        shown: Mapping[str, list[bytes]] = context.auth_context()
        certificates = shown.get("x509_pem_cert", [])
        if len(certificates) != 1:
            raise NotTrusted("no certificate was shown")
        fingerprint = _pem_fingerprint(certificates[0])
        peer = self._trust.find_member(fingerprint)
        if peer is None:
            raise NotTrusted("this certificate is not a member's")
        return Caller(peer, peer, fingerprint)

    def reauthorize(self, caller: Caller) -> None:
        if self._trust.find_member(caller.fingerprint) is None:
            raise NotTrusted("no longer a member")


class AddressGate:
    """A gate that admits all callers and identifies them by source address.

    `BulkServer` connects to gRPC from a Unix socket that it names after that address. No caller can
    forge the name, because only this user can reach the server's socket.
    """

    def admit(self, context: Any) -> Caller:
        return Caller(context.peer(), None, b"")

    def reauthorize(self, caller: Caller) -> None:
        """Do nothing: admission by address is never revoked."""


class PassGate(AddressGate):
    """A gate that admits joiners by their *pass*, a signed proof that they may download.

    `require_invited` gets the caller's pass, or None if it sent none, and raises to refuse the
    call.
    """

    def __init__(self, require_invited: Callable[[JoinerPass | None], None]) -> None:
        self._require_invited = require_invited

    def admit(self, context: Any) -> Caller:
        raw = dict(context.invocation_metadata()).get(PASS_METADATA)
        self._require_invited(None if raw is None else decode(JoinerPass, raw))
        return super().admit(context)


class InviteeGate(PassGate):
    """A `PassGate` that identifies callers by their pass: one machine may run several trainers."""

    def admit(self, context: Any) -> Caller:
        super().admit(context)
        shown = decode(JoinerPass, dict(context.invocation_metadata())[PASS_METADATA])
        return Caller(shown.peer, None, b"")


@lru_cache(maxsize=1024)
def _pem_fingerprint(pem: bytes) -> bytes:
    """Return the fingerprint of a PEM certificate from gRPC's auth context."""
    try:
        return certificate_fingerprint(ssl.PEM_cert_to_DER_cert(pem.decode("ascii")))
    except (ValueError, UnicodeDecodeError) as error:
        raise NotTrusted("the certificate cannot be read") from error
