"""Identifier types that all packages share: peers, hashes, rounds and tiers.

A PeerId is what libp2p derives from an Ed25519 key: the base58 of an identity multihash around the
key's protobuf form. The key can be read back out of it, so a PeerId is enough to verify a
signature (https://github.com/libp2p/specs/blob/master/peer-ids/peer-ids.md).
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import batched, chain, pairwise
from typing import NewType, Protocol

PeerId = NewType("PeerId", str)
PublicKey = NewType("PublicKey", bytes)
Signature = NewType("Signature", bytes)
SeedSignature = NewType("SeedSignature", bytes)
RunId = NewType("RunId", bytes)
BlobHash = NewType("BlobHash", bytes)
BlockHash = NewType("BlockHash", bytes)
StateRoot = NewType("StateRoot", bytes)
ParamRoot = NewType("ParamRoot", bytes)
SchemaHash = NewType("SchemaHash", bytes)
Height = NewType("Height", int)
View = NewType("View", int)
EpochIndex = NewType("EpochIndex", int)
RoundIndex = NewType("RoundIndex", int)
Tier = NewType("Tier", int)

PUBLIC_KEY_BYTES = 32
SIGNATURE_BYTES = 64
MAX_GAPS = 4
"""The most gaps in a batch. Every attestation lists the batches of all its updates."""
MAX_TIER = 7
"""The highest tier, and so the smallest model. Tier 0 is the full model.

Each higher tier is a narrower model that is nested inside the one before.
"""

# identity multihash (code 0x00, length 0x24) of PublicKey{type: Ed25519, data: 32 bytes}
_PEER_ID_PREFIX = bytes.fromhex("002408011220")
_PEER_ID_BYTES = len(_PEER_ID_PREFIX) + PUBLIC_KEY_BYTES
_PEER_ID_CHARACTERS = 52
_BASE58 = "123456789ABCDEFGHJKLMNPQRSTUVWXYZabcdefghijkmnopqrstuvwxyz"
_BASE58_VALUE = {character: value for value, character in enumerate(_BASE58)}


@dataclass(frozen=True, slots=True, order=True)
class BatchInterval:
    """The sample indices `start <= i < end` given to one trainer, except those in `gaps`."""

    start: int
    end: int
    gaps: tuple[int, ...] = ()
    """The start and the end of each interval that is left out, in ascending order."""

    def __post_init__(self) -> None:
        if not 0 <= self.start < self.end:
            raise ValueError(f"a batch needs 0 <= start < end, not [{self.start}, {self.end})")
        if not self.gaps:
            return
        are_rising = all(low < high for low, high in pairwise((self.start, *self.gaps, self.end)))
        if not are_rising or len(self.gaps) % 2 or len(self.gaps) > 2 * MAX_GAPS:
            raise ValueError(f"a batch needs at most {MAX_GAPS} separate gaps within its bounds")

    @classmethod
    def join(cls, parts: Sequence[range]) -> BatchInterval:
        """Return the batch of these ascending ranges, none of which is empty."""
        gaps: list[int] = []
        for before, after in pairwise(parts):
            if before.stop < after.start:
                gaps += (before.stop, after.start)
        return cls(parts[0].start, parts[-1].stop, tuple(gaps))

    @property
    def size(self) -> int:
        return self.end - self.start - sum(self.gaps[1::2]) + sum(self.gaps[::2])

    @property
    def parts(self) -> list[range]:
        bounds = (self.start, *self.gaps, self.end)
        return [range(start, end) for start, end in batched(bounds, 2, strict=True)]

    @property
    def indices(self) -> Iterator[int]:
        return chain.from_iterable(self.parts)

    def list_after(self, count: int) -> list[range]:
        """Return the ranges that follow the first `count` samples."""
        rest = []
        for part in self.parts:
            if count < len(part):
                rest.append(part[count:])
            count = max(0, count - len(part))
        return rest

    def __str__(self) -> str:
        return " + ".join(f"[{part.start}, {part.stop})" for part in self.parts)


@dataclass(frozen=True, slots=True)
class Helper:
    """Helper mode: a peer computes the full model, and trains `percent` percent of each FFN."""

    percent: int

    def __post_init__(self) -> None:
        if not 0 < self.percent < 100:
            raise ValueError(f"a helper trains 1 to 99% of each FFN, not {self.percent}%")


class Workload(Protocol):
    """What a trainer computes, as a join, a slot, a verdict or an update's header states it."""

    @property
    def tier(self) -> Tier: ...

    @property
    def helper(self) -> Helper | None: ...


def is_same_workload(one: Workload, other: Workload) -> bool:
    return (one.tier, one.helper) == (other.tier, other.helper)


def count_trained_percent(work: Workload) -> int:
    """Return the percentage of each FFN that a workload trains, rounded down."""
    return 100 >> work.tier if work.helper is None else work.helper.percent


def can_replay(own: Workload, work: Workload) -> bool:
    """Return True if a trainer holds the weights of some work, and has room for its gradients."""
    return own.tier <= work.tier and count_trained_percent(own) >= count_trained_percent(work)


@lru_cache(maxsize=4096)
def peer_id_from_public_key(public_key: PublicKey) -> PeerId:
    """The PeerId that libp2p derives from an Ed25519 public key."""
    if len(public_key) != PUBLIC_KEY_BYTES:
        raise ValueError(f"an Ed25519 public key has 32 bytes, this has {len(public_key)}")
    return PeerId(base58_encode(_PEER_ID_PREFIX + public_key))


@lru_cache(maxsize=4096)
def public_key_from_peer_id(peer: PeerId) -> PublicKey:
    """The Ed25519 public key inside a PeerId; ValueError for any other string."""
    if len(peer) != _PEER_ID_CHARACTERS:
        raise ValueError(f"an Ed25519 peer id has {_PEER_ID_CHARACTERS} characters: {peer[:64]!r}")
    raw = base58_decode(peer)
    if len(raw) != _PEER_ID_BYTES or not raw.startswith(_PEER_ID_PREFIX):
        raise ValueError(f"not the id of an Ed25519 peer: {peer!r}")
    return PublicKey(raw[len(_PEER_ID_PREFIX) :])


def peer_id_to_bytes(peer: PeerId) -> bytes:
    """The multihash that a PeerId is the base58 of."""
    return _PEER_ID_PREFIX + public_key_from_peer_id(peer)


def peer_id_from_bytes(raw: bytes) -> PeerId:
    """The PeerId of a multihash; ValueError for one that is not an Ed25519 peer's."""
    if len(raw) != _PEER_ID_BYTES or not raw.startswith(_PEER_ID_PREFIX):
        raise ValueError(f"not the id of an Ed25519 peer: {raw[:48].hex()}")
    return peer_id_from_public_key(PublicKey(raw[len(_PEER_ID_PREFIX) :]))


def short_id(value: str | bytes) -> str:
    """Abbreviate an id for display: the end of a PeerId, or the start of a hash."""
    # All PeerIds begin alike, with the multihash's prefix.
    return value.hex()[:10] if isinstance(value, bytes) else value[-8:]


def base58_encode(raw: bytes) -> str:
    """Encode bytes in base58, which has no look-alike characters and is easy to copy."""
    number = int.from_bytes(raw, "big")
    digits = []
    while number:
        number, digit = divmod(number, 58)
        digits.append(_BASE58[digit])
    # The number loses leading zero bytes, so each is written as the digit for 0, which is "1".
    leading_zeros = len(raw) - len(raw.lstrip(b"\0"))
    return "1" * leading_zeros + "".join(reversed(digits))


def base58_decode(text: str) -> bytes:
    """Decode base58 in quadratic time; raises ValueError for an invalid character."""
    number = 0
    for character in text:
        if character not in _BASE58_VALUE:
            raise ValueError(f"{character!r} is not a base58 character")
        number = number * 58 + _BASE58_VALUE[character]
    leading_zeros = len(text) - len(text.lstrip("1"))
    return b"\0" * leading_zeros + number.to_bytes((number.bit_length() + 7) // 8, "big")
