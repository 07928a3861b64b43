"""The code that a host prints: its public key, a secret, and its addresses.

    code = "psyche:launch" protocol version ":" base58(checksum, key, secret, (length, address)...)

A worker sends the secret only to the holder of that key. The host keeps the code's terms.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from io import BytesIO

from psyche_p2p.common.errors import ConfigError, VersionError
from psyche_p2p.common.ids import (
    PUBLIC_KEY_BYTES,
    PeerId,
    PublicKey,
    base58_decode,
    base58_encode,
    peer_id_from_public_key,
    public_key_from_peer_id,
)
from psyche_p2p.common.version import LAUNCH_CODE_PREFIX, PROTOCOL_VERSION, VERSION_PATTERN
from psyche_p2p.crypto.hashing import hash_parts
from psyche_p2p.net.libp2p.multiaddr import Multiaddr, decode_multiaddr

SECRET_BYTES = 16
_CHECK_BYTES = 4
_LENGTH_BYTES = 2
# The length is limited because decoding base58 takes quadratic time.
_CODE = re.compile(rf"{LAUNCH_CODE_PREFIX}({VERSION_PATTERN}):(\w{{1,1500}})")
_RUN_CODE = re.compile(rf"psyche:{VERSION_PATTERN}:")
_REMEDY = "copy the whole code that the host has printed"


@dataclass(frozen=True, slots=True)
class Code:
    """All that a worker needs to find its host, to recognize it, and to be admitted."""

    host: PeerId
    secret: bytes = field(repr=False)
    addresses: tuple[Multiaddr, ...]


def format_code(code: Code) -> str:
    body = public_key_from_peer_id(code.host) + code.secret
    for address in code.addresses:
        raw = address.to_bytes()
        body += len(raw).to_bytes(_LENGTH_BYTES, "big") + raw
    return f"{LAUNCH_CODE_PREFIX}{PROTOCOL_VERSION}:{base58_encode(_check(body) + body)}"


def parse_code(text: str) -> Code:
    """Decode a code. A ConfigError says how any other text differs, without repeating it."""
    if _RUN_CODE.match(text):
        remedy = "join that run with: psyche-peer join CODE"
        raise ConfigError("this code is for a run of the network, and not for a script", remedy)
    found = _CODE.fullmatch(text.strip())
    if found is None:
        raise ConfigError(f"this is not a code of the form {LAUNCH_CODE_PREFIX}...", _REMEDY)
    if int(found[1]) != PROTOCOL_VERSION:
        cause = f"the host has protocol version {found[1]}, and this machine {PROTOCOL_VERSION}"
        raise VersionError(cause, "install the same psyche-p2p on both machines")
    try:
        return _decode(base58_decode(found[2]))
    except ValueError as error:
        raise ConfigError(f"this code is damaged: {error}", _REMEDY) from error


def _decode(raw: bytes) -> Code:
    reader = BytesIO(raw)
    if reader.read(_CHECK_BYTES) != _check(raw[_CHECK_BYTES:]):
        raise ValueError("characters are missing or wrong")
    key = PublicKey(reader.read(PUBLIC_KEY_BYTES))
    secret = reader.read(SECRET_BYTES)
    addresses = []
    while length := reader.read(_LENGTH_BYTES):
        address = decode_multiaddr(reader.read(int.from_bytes(length, "big")))
        addresses.append(address.as_tcp)  # which drops any further hop, such as a relay's
    if not addresses:
        raise ValueError("it has no address")
    return Code(peer_id_from_public_key(key), secret, tuple(addresses))


def _check(body: bytes) -> bytes:
    """Compute a checksum against copying mistakes; it does not authenticate the code."""
    return hash_parts("launch-code", body)[:_CHECK_BYTES]
