"""The one line with which others join a run: `psyche:` and an Invitation that people can copy."""

from __future__ import annotations

import asyncio
import ipaddress
import re
from collections.abc import Callable, Iterable, Sequence

from psyche_p2p.errors import ConfigError, Unavailable, VersionError, WireError
from psyche_p2p.hashing import hash_parts
from psyche_p2p.ids import PeerId, RunId, base58_decode, base58_encode, short_id
from psyche_p2p.log import get_logger
from psyche_p2p.net.libp2p.multiaddr import Multiaddr, decode_multiaddr, parse_multiaddr
from psyche_p2p.net.neighbours import ask_neighbours
from psyche_p2p.node.options import KnownBlock
from psyche_p2p.version import PROTOCOL_VERSION, VERSION_PATTERN, require_protocol_version
from psyche_p2p.wire import decode, encode
from psyche_p2p.wire.messages import Door, Invitation

SCHEME = "psyche:"
_PREFIX = re.compile(rf"{SCHEME}({VERSION_PATTERN}):")
"""The start of an invite code in every protocol version; the rest may change with the version."""
_CHECK_BYTES = 4
_MOST_CHARACTERS = 1500  # of a message of 1 KiB
_MOST_ADDRESSES = 3
_ASK_AGAIN_S = 60.0
"""Whoever comes later hears of the others at once."""
_log = get_logger(__name__)
_CURE = "copy the whole line that a peer of the run prints"


def invite(
    run_id: RunId,
    peer: PeerId,
    addresses: Iterable[str],
    others: Sequence[Multiaddr],
    known: KnownBlock | None,
) -> str | None:
    """An invitation by a peer at these addresses; None if there is nobody whom others can reach.

    It also names one of the `others` through whom the peer came itself, for whoever cannot reach
    it directly.
    """
    own = choose_addresses([parse_multiaddr(address) for address in addresses])
    doors = [Door(peer, tuple(one.to_bytes() for one in own))] if own else []
    doors += [Door(one.peer, (one.without_peer.to_bytes(),)) for one in others[:1] if one.peer]
    if not doors:
        return None
    height, block_hash = (known.height, known.block_hash) if known else (None, None)
    body = encode(Invitation(run_id, tuple(doors), height, block_hash))
    return f"{SCHEME}{PROTOCOL_VERSION}:{base58_encode(_check(body) + body)}"


def parse_invitation(text: str) -> Invitation:
    """What `invite` made; a ConfigError for anything else, which says how it differs."""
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
        invitation = decode(Invitation, body)
        addresses_of(invitation)
    except (WireError, ValueError) as error:
        raise ConfigError(f"this invitation is malformed: {error}", _CURE) from error
    return invitation


def choose_run(texts: Iterable[str]) -> Invitation:
    """The invitation to the only run of which neighbours tell; what is none does not count.

    It names no block: any neighbour could name a wrong one, and so keep us from the run.
    """
    found: dict[RunId, Invitation] = {}
    mismatch: VersionError | None = None
    for text in texts:
        try:
            invitation = parse_invitation(text)
        except VersionError as error:
            mismatch = error
            continue
        except ConfigError as error:
            _log.debug("a neighbour tells nonsense", cause=error.cause)
            continue
        earlier = found.get(invitation.run_id)
        doors = (*(earlier.doors if earlier else ()), *invitation.doors)
        found[invitation.run_id] = Invitation(invitation.run_id, doors, None, None)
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


def _read_announcement(text: str) -> Invitation | None:
    """Parse a LAN peer's invite code; warn of another version, which no founder should wait for."""
    try:
        return parse_invitation(text)
    except VersionError as error:
        _log.warning("a LAN peer of another version is ignored", cause=str(error))
    except ConfigError as error:
        _log.debug("a LAN peer's invite code is invalid", cause=error.cause)
    return None


def addresses_of(invitation: Invitation) -> tuple[Multiaddr, ...]:
    """Whom to ask, each with its identity; ValueError if there is nobody."""
    found = []
    for door in invitation.doors:
        for raw in door.addresses:
            address = decode_multiaddr(raw)
            found.append(Multiaddr((*address.parts, ("p2p", door.peer))))
    if not found:
        raise ValueError("it names nobody to ask")
    return tuple(found)


def known_block_of(invitation: Invitation) -> KnownBlock | None:
    """A block of the run's log, if it had begun."""
    height, block_hash = invitation.height, invitation.block_hash
    return None if height is None or block_hash is None else KnownBlock(height, block_hash)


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


def _check(body: bytes) -> bytes:
    """For mistakes of whoever copies it; nobody is kept from inviting."""
    return hash_parts("invitation", body)[:_CHECK_BYTES]
