"""DHT records and their validation: signed by their owner, small and short-lived.

hivemind calls the validator before it stores an entry and before it returns one. Unrecognized
entries are rejected, because an unprotected key goes to the writer with the latest expiry
(docs/reference/protocol.md, "Discovery").
"""

import struct
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import Protocol

from psyche_p2p.common.clock import Clock
from psyche_p2p.common.errors import RemoteError
from psyche_p2p.common.ids import (
    PUBLIC_KEY_BYTES,
    SIGNATURE_BYTES,
    PeerId,
    PublicKey,
    RunId,
    peer_id_from_public_key,
    public_key_from_peer_id,
)
from psyche_p2p.crypto.certificate import is_certificate_of
from psyche_p2p.crypto.hashing import hash_parts
from psyche_p2p.crypto.identity import Identity, is_acceptable_key, verify
from psyche_p2p.net.libp2p.multiaddr import Multiaddr, parse_multiaddr
from psyche_p2p.wire import PeerRecord, RunListing, decode, max_encoded_bytes

RECORD_CONTEXT = "dht-record"
MAX_RECORD_LIFE_S = 3600.0
"""The most seconds by which a record's expiry may lie in the future."""
CLOCK_TOLERANCE_S = 3.0
"""The most seconds by which the clocks of two peers in one DHT may differ; hivemind's limit."""
_CACHE_SIZE = 4096
_SUBKEY_PREFIX = b"ed25519:"
_SUBKEY_BYTES = len(_SUBKEY_PREFIX) + PUBLIC_KEY_BYTES
# hivemind shows subkeys and values as MessagePack wrote them: a type, a length, the bytes.
_BIN8 = 0xC4  # the type of a byte string whose length is stated in one byte
_BIN16 = 0xC5  # the type of a byte string whose length is stated in two bytes
_PACKED_SUBKEY = bytes([_BIN8, _SUBKEY_BYTES]) + _SUBKEY_PREFIX


class DhtRecord(Protocol):
    """An entry as hivemind passes it to a validator."""

    @property
    def key(self) -> bytes: ...
    @property
    def subkey(self) -> bytes: ...
    @property
    def value(self) -> bytes: ...
    @property
    def expiration_time(self) -> float: ...


def run_key(run_id: RunId) -> str:
    """Return the DHT key that lists a run's peers."""
    return f"psyche-p2p/v1/run/{run_id.hex()}"


RUNS_KEY = "psyche-p2p/v1/runs"
"""The DHT key under which each peer lists its run."""


def subkey_of(peer: PeerId) -> bytes:
    """Return the subkey that a peer owns."""
    return _SUBKEY_PREFIX + public_key_from_peer_id(peer)


def owner_of(subkey: bytes) -> PeerId | None:
    """Return the peer that owns a subkey, or None if it is malformed."""
    key = subkey.removeprefix(_SUBKEY_PREFIX)
    if len(subkey) != _SUBKEY_BYTES or not is_acceptable_key(key):
        return None
    return peer_id_from_public_key(PublicKey(key))


@dataclass(frozen=True, slots=True)
class FoundPeer:
    """A peer's self-published record of a run, with signature and certificate verified."""

    peer: PeerId
    record: PeerRecord
    addresses: tuple[Multiaddr, ...]
    """The listed addresses whose transport this peer supports."""
    expires_at_s: float


def parse_peer_record(peer: PeerId, value: bytes, expires_at_s: float) -> FoundPeer:
    """Decode a peer record; raise RemoteError if it is malformed or has a foreign certificate."""
    record = decode(PeerRecord, value)
    certificate = record.certificate
    signature = record.certificate_signature
    if certificate and not _is_certificate_of(peer, certificate, signature):
        raise RemoteError("the certificate in the record is not the peer's")
    addresses = []
    for text in record.addresses:
        with suppress(ValueError):  # malformed, or of a transport that this peer lacks
            addresses.append(parse_multiaddr(text))
    return FoundPeer(peer, record, tuple(addresses), expires_at_s)


@dataclass(frozen=True, slots=True)
class FoundRun:
    """A run listed in the DHT, with the number of peers that list it."""

    run_id: RunId
    name: str
    peers: int


def parse_run_listings(values: Iterable[object]) -> tuple[FoundRun, ...]:
    """Return the listed runs by descending peer count, skipping malformed listings."""
    peers: Counter[tuple[RunId, str]] = Counter()
    for value in values:
        if not isinstance(value, bytes):
            continue
        with suppress(RemoteError):
            listing = decode(RunListing, value)
            peers[listing.run_id, listing.name] += 1
    return tuple(FoundRun(*key, count) for key, count in peers.most_common())


class RecordValidator:
    """A record validator that implements hivemind's interface without importing it."""

    priority = 10

    def __init__(self, identity: Identity, clock: Clock) -> None:
        self._identity = identity
        self._clock = clock

    def validate(self, record: DhtRecord) -> bool:
        """Return whether the subkey's owner signed the record and its TTL is within bounds."""
        owner = self._owner(record)
        value, signature = record.value[:-SIGNATURE_BYTES], record.value[-SIGNATURE_BYTES:]
        if owner is None or not _is_packed_value(value):
            return False
        latest = self._clock.time_ms() / 1000 + MAX_RECORD_LIFE_S + CLOCK_TOLERANCE_S
        if not record.expiration_time <= latest:  # also rejects NaN
            return False
        return _is_signed(owner, _signed_part(record, value), signature)

    def sign_value(self, record: DhtRecord) -> bytes:
        """Append our signature to our own values; return other values unchanged."""
        if self._owner(record) != self._identity.peer_id:
            return record.value
        signed = _signed_part(record, record.value)
        return record.value + self._identity.sign(RECORD_CONTEXT, signed)

    def strip_value(self, record: DhtRecord) -> bytes:
        """Remove the signature from a validated value."""
        return record.value[:-SIGNATURE_BYTES]

    def merge_with(self, _other: object) -> bool:
        """Decline hivemind's request to merge with another validator."""
        return False

    def _owner(self, record: DhtRecord) -> PeerId | None:
        if not record.subkey.startswith(_PACKED_SUBKEY):
            return None
        return owner_of(record.subkey[2:])  # without MessagePack's type and length


# The same records are read every few seconds, from several nodes.
_is_certificate_of = lru_cache(_CACHE_SIZE)(is_certificate_of)


@lru_cache(_CACHE_SIZE)
def _is_signed(owner: PeerId, signed: bytes, signature: bytes) -> bool:
    return verify(owner, RECORD_CONTEXT, signed, signature)


def _signed_part(record: DhtRecord, value: bytes) -> bytes:
    """Hash all of a record, so that its value cannot be replayed under another key or expiry."""
    expiry = struct.pack("<d", record.expiration_time)
    return hash_parts(RECORD_CONTEXT, record.key, record.subkey, value, expiry)


def _is_packed_value(value: bytes) -> bool:
    """Return whether `value` is one MessagePack byte string no larger than a record.

    A value that hivemind cannot unpack would break every lookup that finds it.
    """
    if len(value) >= 2 and value[0] == _BIN8:
        return len(value) - 2 == value[1]
    if len(value) >= 3 and value[0] == _BIN16:
        size = int.from_bytes(value[1:3], "big")
        return len(value) - 3 == size <= max_encoded_bytes(PeerRecord)
    return False
