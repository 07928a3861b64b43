"""Invite codes: the `psyche:...` text that says where a run is, and may carry an invitation."""

from __future__ import annotations

import asyncio
import ipaddress
import re
import secrets
from collections.abc import Callable, Iterable
from datetime import datetime, timezone

from psyche_p2p.coordinator.state.invitations import sign_invitation
from psyche_p2p.errors import ConfigError, Unavailable, VersionError, WireError
from psyche_p2p.hashing import hash_parts
from psyche_p2p.identity import Identity
from psyche_p2p.ids import PeerId, RunId, base58_decode, base58_encode, short_id
from psyche_p2p.log import get_logger
from psyche_p2p.net.libp2p.multiaddr import Multiaddr, decode_multiaddr
from psyche_p2p.net.mdns import ask_neighbours
from psyche_p2p.node.options import TrustedBlock
from psyche_p2p.version import PROTOCOL_VERSION, VERSION_PATTERN, require_protocol_version
from psyche_p2p.wire import decode, encode
from psyche_p2p.wire.messages import Endpoint, Invitation, InviteCode, SignedInvitation, Voucher

SCHEME = "psyche:"
_PREFIX = re.compile(rf"{SCHEME}({VERSION_PATTERN}):")
"""The start of an invite code in every protocol version; the rest may change with the version."""
DEFAULT_LIFE_MS = 7 * 86_400_000
_SECRET_BYTES = 16
_CHECK_BYTES = 4
_MOST_CHARACTERS = 1500  # of a message of 1 KiB
_MOST_ADDRESSES = 3
_MOST_DOORS = 2
_ASK_AGAIN_S = 60.0
"""Whoever comes later hears of the others at once."""
_log = get_logger(__name__)
_CURE = "copy the whole line that a peer of the run prints"


def make_invite_code(
    run_id: RunId, addresses: Iterable[Multiaddr], known: TrustedBlock | None
) -> InviteCode | None:
    """Describe where a run is. Addresses name their peers; without any there is no code."""
    by_peer: dict[PeerId, list[Multiaddr]] = {}
    for address in addresses:
        if address.peer is not None:
            by_peer.setdefault(address.peer, []).append(address.without_peer)
    doors = [
        Endpoint(peer, tuple(address.to_bytes() for address in choose_addresses(own)))
        for peer, own in by_peer.items()
    ]
    height, block_hash = (known.height, known.block_hash) if known else (None, None)
    return InviteCode(run_id, tuple(doors[:_MOST_DOORS]), height, block_hash) if doors else None


def format_invite_code(code: InviteCode) -> str:
    """Return the text of an invite code, with its protocol version and a checksum."""
    body = encode(code)
    return f"{SCHEME}{PROTOCOL_VERSION}:{base58_encode(_check(body) + body)}"


def make_voucher(run_id: RunId, inviter: Identity, expires_ms: int, uses: int) -> Voucher:
    """Sign a new invitation that any holder of the returned voucher can redeem."""
    secret = secrets.token_bytes(_SECRET_BYTES)
    invitation = Invitation(run_id, inviter.peer_id, _derive_key(secret).peer_id, expires_ms, uses)
    signature = sign_invitation(invitation, inviter).signature
    return Voucher(inviter.peer_id, secret, expires_ms, uses, signature)


def open_voucher(run_id: RunId, voucher: Voucher) -> tuple[SignedInvitation, Identity]:
    """Return a voucher's invitation, unverified, and the key pair that redeems it."""
    key = _derive_key(voucher.secret)
    invitation = Invitation(run_id, voucher.inviter, key.peer_id, voucher.expires_ms, voucher.uses)
    return SignedInvitation(invitation, voucher.signature), key


def describe_voucher(voucher: Voucher) -> str:
    """Say for how many machines and until when a voucher is valid."""
    until = datetime.fromtimestamp(voucher.expires_ms / 1000, timezone.utc)
    machines = "1 machine" if voucher.uses == 1 else f"{voucher.uses} machines"
    return f"admits {machines} until {until:%Y-%m-%d %H:%M} UTC"


def parse_invite_code(text: str) -> InviteCode:
    """Decode the text of an invite code; a ConfigError says how any other text differs."""
    if not text.startswith(SCHEME):
        raise ConfigError(f"{text[:40]!r} is no invitation: it does not begin with psyche:", _CURE)
    prefix = _PREFIX.match(text)
    if prefix is None:
        raise ConfigError("this invitation is damaged: it states no protocol version", _CURE)
    require_protocol_version(int(prefix[1]), "the invite code")
    code = text[prefix.end() :]
    try:
        raw = base58_decode(code) if len(code) <= _MOST_CHARACTERS else b""
    except ValueError as error:
        raise ConfigError(f"this is no invitation: {error}", _CURE) from error
    check, body = raw[:_CHECK_BYTES], raw[_CHECK_BYTES:]
    if check != _check(body):
        raise ConfigError("this invitation is damaged: characters are missing or wrong", _CURE)
    try:
        invitation = decode(InviteCode, body)
        addresses_of(invitation)
    except (WireError, ValueError) as error:
        raise ConfigError(f"this invitation is malformed: {error}", _CURE) from error
    return invitation


def choose_run(texts: Iterable[str]) -> InviteCode:
    """The invitation to the only run of which neighbours tell; what is none does not count.

    It names no block: any neighbour could name a wrong one, and so keep us from the run.
    """
    found: dict[RunId, InviteCode] = {}
    mismatch: VersionError | None = None
    for text in texts:
        try:
            invitation = parse_invite_code(text)
        except VersionError as error:
            mismatch = error
            continue
        except ConfigError as error:
            _log.debug("a neighbour tells nonsense", cause=error.cause)
            continue
        codes = (found.get(invitation.run_id), invitation)
        # a LAN token belongs to the first door
        ordered = sorted(filter(None, codes), key=lambda code: not code.lan_token)
        doors = tuple(door for code in ordered for door in code.doors)
        token = ordered[0].lan_token
        found[invitation.run_id] = InviteCode(invitation.run_id, doors, None, None, None, token)
    if not found and mismatch is not None:
        raise VersionError(f"a run was found, but {mismatch.cause}", mismatch.cure)
    if not found:
        cause = "nobody on this local network tells of a run"
        cure = "ask somebody who is in it for the line that its peers print, once they print it"
        raise Unavailable(cause, cure)
    if len(found) > 1:
        runs = ", ".join(map(short_id, found))
        cure = "join one with the line that its peers print"
        raise ConfigError(f"there are {len(found)} runs on this local network: {runs}", cure)
    return next(iter(found.values()))


async def meet_neighbours(run_id: RunId, meet: Callable[[Iterable[Multiaddr]], None]) -> None:
    """Hear of others on the local network who begin the same run, for as long as this is awaited.

    Each may have been started with the run's file, and so without anybody's address.
    """
    while True:
        for text in await ask_neighbours():
            invitation = _read_announcement(text)
            if invitation is not None and invitation.run_id == run_id:
                meet(addresses_of(invitation))
        await asyncio.sleep(_ASK_AGAIN_S)


def _read_announcement(text: str) -> InviteCode | None:
    """Parse a LAN peer's invite code; warn of another version, which no founder should wait for."""
    try:
        return parse_invite_code(text)
    except VersionError as error:
        _log.warning("a LAN peer of another version is ignored", cause=str(error))
    except ConfigError as error:
        _log.debug("a LAN peer's invite code is invalid", cause=error.cause)
    return None


def addresses_of(invitation: InviteCode) -> tuple[Multiaddr, ...]:
    """Whom to ask, each with its identity; ValueError if there is nobody."""
    found = []
    for door in invitation.doors:
        for raw in door.addresses:
            address = decode_multiaddr(raw)
            found.append(Multiaddr((*address.parts, ("p2p", door.peer))))
    if not found:
        raise ValueError("it names nobody to ask")
    return tuple(found)


def trusted_block_of(invitation: InviteCode) -> TrustedBlock | None:
    """A block of the run's log, if it had begun."""
    height, block_hash = invitation.height, invitation.block_hash
    return None if height is None or block_hash is None else TrustedBlock(height, block_hash)


def choose_addresses(addresses: Iterable[Multiaddr]) -> list[Multiaddr]:
    """Those that are good from far away first; this machine's own only if there are no others."""

    def distance(address: Multiaddr) -> int:
        try:
            host = ipaddress.ip_address(address.host)
        except ValueError:
            return 0  # a name
        return 2 if host.is_loopback else int(host.is_private)

    ranked = sorted(addresses, key=distance)
    useful = [one for one in ranked if distance(one) < 2] or ranked
    return useful[:_MOST_ADDRESSES]


def _derive_key(secret: bytes) -> Identity:
    return Identity.from_seed(hash_parts("invitation-key", secret))


def _check(body: bytes) -> bytes:
    """For mistakes of whoever copies it; nobody is kept from inviting."""
    return hash_parts("invitation", body)[:_CHECK_BYTES]
