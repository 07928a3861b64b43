"""Text and binary forms of libp2p multiaddrs (https://github.com/multiformats/multiaddr).

Only the protocols that peers use are supported: IP address or DNS name, TCP or QUIC, peer id, and
relay circuit. hivemind's multiaddr code encodes /p2p incorrectly, and the daemon rejects it.
"""

import ipaddress
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from psyche_p2p.common.errors import ConfigError
from psyche_p2p.common.ids import PeerId, peer_id_from_bytes, peer_id_to_bytes
from psyche_p2p.wire.framing import decode_varint, encode_varint

EXAMPLE = "/ip4/203.0.113.7/tcp/4001/p2p/12D3KooW..."
_MAX_TEXT = 1024
"""The most characters in the text form of an address."""
_UNIX_CODE = 400
"""The multicodec code of the protocol /unix."""


@dataclass(frozen=True, slots=True)
class _Protocol:
    code: int
    size_bytes: int | None
    """The size of the binary value: 0 if there is none, and None if its length precedes it."""
    to_bytes: Callable[[str], bytes]
    to_text: Callable[[bytes], str]


def _port_to_bytes(text: str) -> bytes:
    if not text.isascii() or not text.isdigit() or int(text) > 0xFFFF:
        raise ValueError(f"{text[:20]!r} is not a port")
    return int(text).to_bytes(2, "big")


def _name_to_bytes(text: str) -> bytes:
    if not text.isascii() or not text.isprintable() or len(text) > 253:
        raise ValueError(f"{text[:60]!r} is not a host name")
    return text.encode()


def _peer_to_bytes(text: str) -> bytes:
    return peer_id_to_bytes(PeerId(text))


def _port(code: int) -> _Protocol:
    return _Protocol(code, 2, _port_to_bytes, lambda raw: str(int.from_bytes(raw, "big")))


def _name(code: int) -> _Protocol:
    return _Protocol(code, None, _name_to_bytes, lambda raw: raw.decode("ascii"))


def _flag(code: int) -> _Protocol:
    return _Protocol(code, 0, lambda _: b"", lambda _: "")


# The codes are those of the multicodec table (https://github.com/multiformats/multicodec).
_PROTOCOLS = {
    "ip4": _Protocol(
        4, 4, lambda t: ipaddress.IPv4Address(t).packed, lambda b: str(ipaddress.IPv4Address(b))
    ),
    "ip6": _Protocol(
        41, 16, lambda t: ipaddress.IPv6Address(t).packed, lambda b: str(ipaddress.IPv6Address(b))
    ),
    "dns": _name(53),
    "dns4": _name(54),
    "dns6": _name(55),
    "tcp": _port(6),
    "udp": _port(273),
    "quic-v1": _flag(461),
    "p2p": _Protocol(421, None, _peer_to_bytes, peer_id_from_bytes),
    "p2p-circuit": _flag(290),
}
_BY_CODE = {protocol.code: name for name, protocol in _PROTOCOLS.items()}
_HOSTS = ("ip4", "ip6", "dns", "dns4", "dns6")
_TRANSPORTS = ("tcp", "udp")


@dataclass(frozen=True, slots=True)
class Multiaddr:
    """An address as its parts: (("ip4", "127.0.0.1"), ("tcp", "4001"), ("p2p", "12D3..."))."""

    parts: tuple[tuple[str, str], ...]

    @property
    def peer(self) -> PeerId | None:
        """The peer at the end of the address, if it names one."""
        name, value = self.parts[-1]
        return PeerId(value) if name == "p2p" else None

    @property
    def without_peer(self) -> Multiaddr:
        """This address without its trailing peer id."""
        return Multiaddr(self.parts[:-1]) if self.peer else self

    @property
    def host(self) -> str:
        """The IP address or name of the first hop."""
        return self.parts[0][1]

    @property
    def port(self) -> int:
        """The TCP or UDP port of the first hop."""
        return int(self.parts[1][1])

    @property
    def ip(self) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
        """The IP address of the first hop; None for a name."""
        return ipaddress.ip_address(self.host) if self.parts[0][0] in ("ip4", "ip6") else None

    @property
    def is_public(self) -> bool:
        """True for a globally routable IP address, and for any DNS name."""
        return self.ip is None or (self.ip.is_global and not self.ip.is_multicast)

    @property
    def is_quic(self) -> bool:
        return self.parts[1][0] == "udp"

    @property
    def as_tcp(self) -> Multiaddr:
        """The first hop's host and port number, over TCP."""
        return Multiaddr((self.parts[0], ("tcp", str(self.port))))

    @property
    def as_quic(self) -> Multiaddr:
        """The first hop's host and port number, over QUIC."""
        return Multiaddr((self.parts[0], ("udp", str(self.port)), ("quic-v1", "")))

    def with_peer(self, peer: PeerId) -> Multiaddr:
        """Return this address with a peer id appended."""
        return Multiaddr((*self.parts, ("p2p", peer)))

    def with_port(self, port: int) -> Multiaddr:
        """Return this address with a different port."""
        host, (transport, _), *rest = self.parts
        return Multiaddr((host, (transport, str(port)), *rest))

    def to_bytes(self) -> bytes:
        """Return the binary encoding."""
        encoded = b""
        for name, value in self.parts:
            protocol = _PROTOCOLS[name]
            raw = protocol.to_bytes(value)
            length = encode_varint(len(raw)) if protocol.size_bytes is None else b""
            encoded += encode_varint(protocol.code) + length + raw
        return encoded

    def __str__(self) -> str:
        return "".join(f"/{name}/{value}" if value else f"/{name}" for name, value in self.parts)


def parse_multiaddr(text: str) -> Multiaddr:
    """Parse the text form; raise ValueError with the reason if it is invalid."""
    if not text.startswith("/") or len(text) > _MAX_TEXT:
        raise ValueError("it does not begin with a slash")
    segments = text[1:].split("/")
    parts: list[tuple[str, str]] = []
    while segments:
        name = segments.pop(0)
        protocol = _PROTOCOLS.get(name)
        if protocol is None:
            raise ValueError(f"{name[:40]!r} is not a supported protocol")
        value = ""
        if protocol.size_bytes != 0:
            if not segments or not segments[0]:
                raise ValueError(f"nothing follows /{name}")
            value = segments.pop(0)
        protocol.to_bytes(value)  # raises if the value is invalid
        parts.append((name, value))
    return _require_shape(Multiaddr(tuple(parts)))


def decode_multiaddr(data: bytes) -> Multiaddr:
    """Decode the binary form; raise ValueError if it is malformed or unsupported."""
    parts: list[tuple[str, str]] = []
    while data:
        code, data = _take_varint(data)
        if code not in _BY_CODE:
            raise ValueError(f"protocol {code} is not supported")
        protocol = _PROTOCOLS[_BY_CODE[code]]
        size = protocol.size_bytes
        if size is None:
            size, data = _take_varint(data)
        if len(data) < size:
            raise ValueError("the address is cut short")
        parts.append((_BY_CODE[code], protocol.to_text(data[:size])))
        data = data[size:]
    return _require_shape(Multiaddr(tuple(parts)))


def encode_unix_address(path: Path) -> bytes:
    """Return the binary multiaddr of a Unix socket."""
    return encode_varint(_UNIX_CODE) + encode_varint(len(bytes(path))) + bytes(path)


def require_address(text: str) -> Multiaddr:
    """Parse an operator-supplied address; raise ConfigError if it is invalid."""
    try:
        return parse_multiaddr(text)
    except ValueError as error:
        raise ConfigError(
            f"{text[:200]!r} is not an address: {error}", f"write it like {EXAMPLE}"
        ) from error


def require_peer_address(text: str) -> Multiaddr:
    """Parse an operator-supplied address that must end with a peer id."""
    address = require_address(text)
    if address.peer is None:
        raise ConfigError(f"{text[:200]!r} does not include a peer id", f"write it like {EXAMPLE}")
    return address


def _require_shape(address: Multiaddr) -> Multiaddr:
    """Require a host and then a port, on which the properties of `Multiaddr` rely."""
    names = [name for name, _ in address.parts]
    if len(names) < 2 or names[0] not in _HOSTS or names[1] not in _TRANSPORTS:
        raise ValueError("it needs an IP address or a name, then /tcp or /udp with a port")
    if names[1] == "udp" and names[2:3] != ["quic-v1"]:
        raise ValueError("only /quic-v1 is supported over /udp")
    return address


def _take_varint(data: bytes) -> tuple[int, bytes]:
    decoded = decode_varint(data)
    if decoded is None:
        raise ValueError("the address is cut short")
    value, used = decoded
    return value, data[used:]
