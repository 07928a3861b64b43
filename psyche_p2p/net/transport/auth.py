"""Who may speak on the bulk plane: certificates pinned to identities, TLS made of them, and gates.

A member trusts the certificates of the current members and no authority. A channel that is open
outlives that list and a trusted certificate could sign another, so every call is checked once more,
by the fingerprint its channel was opened with.

gRPC could read the list anew at every handshake (`dynamic_ssl_server_credentials`), but frees what
another handshake is still using (github.com/grpc/grpc/issues/36693): a thousand connections opened
at once killed the process. So when the list changes, the server changes: `BulkServer.renew`.
"""

from __future__ import annotations

import ssl
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, IPv6Network, ip_address
from typing import Any, Protocol
from urllib.parse import unquote

import grpc
from cryptography import x509

from psyche_p2p.certificate import (
    TLS_SERVER_NAME,
    TlsCertificate,
    certificate_fingerprint,
    is_certificate_of,
)
from psyche_p2p.clock import Clock
from psyche_p2p.errors import RemoteError
from psyche_p2p.ids import PeerId, short_id
from psyche_p2p.net.transport.protocol import PASS_METADATA, NotTrusted, channel_options
from psyche_p2p.wire import decode
from psyche_p2p.wire.requests import JoinerPass

MAX_CERTIFICATE_BYTES = 4096
_IPV6_NETWORK_BITS = 64  # one customer's share: its addresses are one caller


@dataclass(frozen=True, slots=True)
class PinnedCertificate:
    """A certificate whose owner vouched for it."""

    peer: PeerId
    pem: bytes
    fingerprint: bytes
    not_before_ms: int
    not_after_ms: int

    def is_valid_at(self, time_ms: int) -> bool:
        return self.not_before_ms <= time_ms <= self.not_after_ms


@dataclass(frozen=True, slots=True)
class _Snapshot:
    """One state of the trust, swapped whole: gRPC's threads read while the node writes."""

    members: dict[bytes, PinnedCertificate]
    roots_pem: bytes


class MemberTrust:
    """The members whose certificates are trusted now."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._snapshot = _Snapshot({}, b"")
        self.guests: frozenset[PeerId] = frozenset()
        """Those of them that anybody can be: they have no vote, and never did accepted work."""

    def replace(self, members: Iterable[PinnedCertificate]) -> None:
        """Trust these and nobody else, from the next handshake and the next call on."""
        by_fingerprint = {member.fingerprint: member for member in members}
        roots = b"".join(member.pem for member in by_fingerprint.values())
        self._snapshot = _Snapshot(by_fingerprint, roots)

    def roots_pem(self) -> bytes:
        """What the next handshake accepts."""
        return self._snapshot.roots_pem

    def find_member(self, fingerprint: bytes) -> PeerId | None:
        """The member with this certificate; None if it is nobody's, or not valid now."""
        member = self._snapshot.members.get(fingerprint)
        if member is None or not member.is_valid_at(self._clock.time_ms()):
            return None
        return member.peer


def pin_certificate(peer: PeerId, certificate_der: bytes, signature: bytes) -> PinnedCertificate:
    """The certificate a peer published; a RemoteError if the peer did not vouch for it."""
    if len(certificate_der) > MAX_CERTIFICATE_BYTES or not is_certificate_of(
        peer, certificate_der, signature
    ):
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
    """TLS that asks for the certificate of one who is a member at this moment."""
    # With no members yet: our own, because an empty list is refused by the library.
    roots = trust.roots_pem() or own.certificate_pem
    pair = (own.private_key_pem, own.certificate_pem)
    return grpc.ssl_server_credentials([pair], roots, require_client_auth=True)


def joiner_server_credentials(own: TlsCertificate) -> grpc.ServerCredentials:
    """TLS that proves who the server is and asks nothing of the caller."""
    return grpc.ssl_server_credentials([(own.private_key_pem, own.certificate_pem)])


def open_channel(
    address: str, server: PinnedCertificate, own: TlsCertificate | None
) -> grpc.aio.Channel:
    """A connection to exactly this server, showing our certificate if we have one to show."""
    pair = () if own is None else (own.private_key_pem, own.certificate_pem)
    credentials = grpc.ssl_channel_credentials(server.pem, *pair)
    options = [*channel_options(), ("grpc.ssl_target_name_override", TLS_SERVER_NAME)]
    return grpc.aio.secure_channel(address, credentials, options)


@dataclass(frozen=True, slots=True)
class Caller:
    """What limits are counted by, and for a member its name and its certificate."""

    key: str
    peer: PeerId | None
    fingerprint: bytes
    is_guest: bool = False


class Gate(Protocol):
    """Decides who may call."""

    def admit(self, context: Any) -> Caller:
        """The caller of a gRPC call; NotTrusted if it may not call."""

    def require_still(self, caller: Caller) -> None:
        """NotTrusted if the caller may no longer call: asked before every answer of a stream."""


class MemberGate:
    """Lets members in, for as long as they are members."""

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
        return Caller(peer, peer, fingerprint, peer in self._trust.guests)

    def require_still(self, caller: Caller) -> None:
        if self._trust.find_member(caller.fingerprint) is None:
            raise NotTrusted("no longer a member")


class AddressGate:
    """Lets anyone in, and tells callers apart by where they call from."""

    def admit(self, context: Any) -> Caller:
        return Caller(address_key(context.peer()), None, b"")

    def require_still(self, caller: Caller) -> None:
        """Anyone may go on."""


class PassGate(AddressGate):
    """Lets in callers whose joiner pass, or lack of one, satisfies a check."""

    def __init__(self, require_invited: Callable[[JoinerPass | None], None]) -> None:
        self._require_invited = require_invited

    def admit(self, context: Any) -> Caller:
        raw = dict(context.invocation_metadata()).get(PASS_METADATA)
        self._require_invited(None if raw is None else decode(JoinerPass, raw))
        return super().admit(context)


def caller_address(peer: str) -> IPv4Address | IPv6Address | None:
    """The IP address in gRPC's name for a caller; None for one that has none."""
    _, _, rest = unquote(peer).partition(":")
    try:
        address = ip_address(rest.rpartition(":")[0].strip("[]"))
    except ValueError:
        return None
    return getattr(address, "ipv4_mapped", None) or address


def address_key(peer: str) -> str:
    """What a caller without a name is counted by."""
    address = caller_address(peer)
    return peer.partition(":")[0] if address is None else network_key(address)


def network_key(address: IPv4Address | IPv6Address) -> str:
    """An address, and of IPv6 its network."""
    if isinstance(address, IPv4Address):
        return str(address)
    return str(IPv6Network((int(address), _IPV6_NETWORK_BITS), strict=False))


@lru_cache(maxsize=1024)
def _pem_fingerprint(pem: bytes) -> bytes:
    """The fingerprint of a certificate as gRPC shows it."""
    try:
        return certificate_fingerprint(ssl.PEM_cert_to_DER_cert(pem.decode("ascii")))
    except (ValueError, UnicodeDecodeError) as error:
        raise NotTrusted("the certificate cannot be read") from error
