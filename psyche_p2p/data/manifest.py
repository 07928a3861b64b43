"""The data manifest: the files of a corpus, and one hash over them that peers compare.

Large files are hashed in 64 KiB data chunks (`block` in identifiers), and a file's digest is the
hash of its chunk hashes. Given the digest, a peer can verify that list (32 bytes per chunk) and
then each chunk separately, so it can fetch only the samples it needs from an untrusted server.
"""

import json
from collections.abc import Iterable
from dataclasses import dataclass

from blake3 import blake3

from psyche_p2p.common.errors import DataError
from psyche_p2p.common.text import is_printable
from psyche_p2p.crypto.hashing import DIGEST_BYTES, hash_bytes, hash_parts

BLOCK_BYTES = 64 << 10
BLOCKS_SUFFIX = ".blocks"
"""Suffix of the sidecar file that lists a file's chunk hashes."""
_MANIFEST_REMEDY = "create one with: psyche-peer inspect data RUN_FILE --out FILE"


@dataclass(frozen=True, slots=True, order=True)
class ManifestEntry:
    """One file of a corpus."""

    name: str
    size_bytes: int
    digest: bytes


@dataclass(frozen=True, slots=True)
class Manifest:
    """The files of a corpus, in the order in which their tokens are concatenated."""

    encoding: str
    entries: tuple[ManifestEntry, ...]

    @property
    def digest(self) -> bytes:
        """The hash that a run pins as `data.manifest`."""
        parts: list[bytes] = []
        for entry in self.entries:
            parts += (entry.name.encode(), str(entry.size_bytes).encode(), entry.digest)
        return hash_parts("data manifest", self.encoding.encode(), *parts)

    @property
    def size_bytes(self) -> int:
        return sum(entry.size_bytes for entry in self.entries)


def make_manifest(encoding: str, files: Iterable[tuple[str, bytes]]) -> Manifest:
    """Build the manifest of in-memory files, given as (name, content) pairs."""
    entries = (ManifestEntry(name, len(data), hash_bytes(data)) for name, data in files)
    return Manifest(encoding, tuple(entries))


def describe_difference(ours: Manifest, theirs: Manifest) -> str:
    """Describe the first difference between two manifests, or return '' if there is none."""
    if ours.encoding != theirs.encoding:
        return f"our data is {ours.encoding}, theirs {theirs.encoding}"
    own = {entry.name: entry for entry in ours.entries}
    other = {entry.name: entry for entry in theirs.entries}
    for name in sorted(own.keys() | other.keys(), key=str.encode):
        if name not in own:
            return f"{name} is missing from the local data"
        if name not in other:
            return f"{name} exists only in the local data"
        if own[name] != other[name]:
            return f"{name} differs: {_summary(own[name])} here, {_summary(other[name])} there"
    return "" if ours == theirs else "the files are the same, but their order differs"


def encode_manifest(manifest: Manifest) -> bytes:
    """Serialize a manifest as JSON lines, one per file, so that it can be diffed."""
    lines = [
        json.dumps([entry.name, entry.size_bytes, entry.digest.hex()]) for entry in manifest.entries
    ]
    head = json.dumps({"encoding": manifest.encoding, "digest": manifest.digest.hex()})
    return "\n".join([head, *lines, ""]).encode()


def decode_manifest(data: bytes, source: str) -> Manifest:
    """Parse an untrusted manifest. Raises a DataError naming `source` if it is malformed."""
    try:
        head, *lines = [json.loads(line) for line in data.decode().splitlines()]
        entries = tuple(
            ManifestEntry(_text(name), _size(size), bytes.fromhex(digest))
            for name, size, digest in lines
        )
        manifest = Manifest(_text(head["encoding"]), entries)
        is_whole = head["digest"] == manifest.digest.hex()
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError) as error:
        raise DataError(f"{source} is not a data manifest", _MANIFEST_REMEDY) from error
    if not is_whole:
        raise DataError(
            f"{source} is damaged: its hash does not match its entries", _MANIFEST_REMEDY
        )
    return manifest


def require_manifest(manifest: Manifest, expected: str, remedy: str) -> None:
    """Raise a DataError unless the manifest has the hex digest `expected`; '' accepts any."""
    actual = manifest.digest.hex()
    if expected and actual != expected:
        raise DataError(f"the data's manifest is {actual}, but the run expects {expected}", remedy)


class BlockHasher:
    """Streaming hasher that produces one hash per data chunk."""

    def __init__(self) -> None:
        self._hashes = bytearray()
        self._open = blake3()
        self._room = BLOCK_BYTES

    def update(self, data: bytes | memoryview) -> None:
        view = memoryview(data)
        while view:
            part = view[: self._room]
            view = view[self._room :]
            self._open.update(part)
            self._room -= len(part)
            if self._room == 0:
                self._hashes += self._open.digest()
                self._open = blake3()
                self._room = BLOCK_BYTES

    def finish(self) -> bytes:
        """Return the concatenated chunk hashes; the last chunk may be short."""
        last = self._open.digest() if self._room < BLOCK_BYTES else b""
        return bytes(self._hashes) + last


def digest_of_blocks(hashes: bytes) -> bytes:
    """Return a file's manifest digest, given its concatenated chunk hashes."""
    return hash_parts("data blocks", hashes)


def count_blocks(size_bytes: int) -> int:
    """Count the chunks of a file; the last may be short."""
    return -(-size_bytes // BLOCK_BYTES)


def is_block(hashes: bytes, number: int, data: bytes | memoryview) -> bool:
    """Return True if `data` matches the hash of chunk `number`."""
    start = number * DIGEST_BYTES
    return hash_bytes(memoryview(data)) == hashes[start : start + DIGEST_BYTES]


def _summary(entry: ManifestEntry) -> str:
    return f"{entry.size_bytes} bytes with hash {entry.digest.hex()[:10]}"


def _text(value: object) -> str:
    if not isinstance(value, str) or not is_printable(value):
        raise TypeError("not a line of text")
    return value


def _size(value: object) -> int:
    if isinstance(value, bool) or not isinstance(value, int) or value < 0:
        raise TypeError("not a size")
    return value
