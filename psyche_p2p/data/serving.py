"""The files that a peer serves to joining peers: token files, tokenizer and pinned models.

Every response is checked against the hashes that the run pins, right before it is sent. So a file
that was replaced, redirected by a link or only partly downloaded leaks no other content.
"""

import os
import threading
from collections.abc import Sequence
from pathlib import Path

from blake3 import blake3

from psyche_p2p.common.errors import DataError
from psyche_p2p.common.files import open_regular_file, translate_os_errors
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.data.manifest import (
    BLOCK_BYTES,
    BLOCKS_SUFFIX,
    BlockHasher,
    Manifest,
    ManifestEntry,
    encode_manifest,
    is_block,
)
from psyche_p2p.data.tokens import MANIFEST, are_hashes_of

PIECE_BYTES = 1 << 20
"""The size, in bytes, of the pieces in which pinned files are hashed and served."""
_READ_BYTES = 16 << 20


class PinnedFileServer:
    """Serves the files of a pinned model or a tokenizer; safe to use from threads."""

    def __init__(self, folder: Path, file_lines: Sequence[str], prefix: str = "") -> None:
        """`file_lines` holds name, size and BLAKE3 of each file; requests put `prefix` first."""
        self._prefix = prefix
        self._folder = folder
        self._pinned = {
            prefix + name: (int(size), bytes.fromhex(digest))
            for name, size, digest in map(str.split, file_lines)
        }
        self._piece_hashes: dict[str, list[bytes]] = {}
        self._lock = threading.Lock()

    def __contains__(self, name: str) -> bool:
        return name in self._pinned

    def read(self, name: str, start: int) -> bytes:
        """Return the bytes from `start` to the end of their piece.

        Raises:
            DataError: The file is not the pinned one, or has no such byte.
        """
        with self._lock:
            if name not in self._piece_hashes:
                self._piece_hashes[name] = self._hash_pieces(name)
        hashes = self._piece_hashes[name]
        index, offset = divmod(start, PIECE_BYTES)
        if index < len(hashes):
            piece = _read_part(self._locate(name), index * PIECE_BYTES, PIECE_BYTES)
            if hash_bytes(piece) == hashes[index] and offset < len(piece):
                return piece[offset:]
        raise DataError(f"{name} has no verified piece at byte {start} here")

    def _locate(self, name: str) -> Path:
        return self._folder / name.removeprefix(self._prefix)

    def _hash_pieces(self, name: str) -> list[bytes]:
        """Return the hash of every piece, or no hashes unless the file has its pinned digest.

        The run pins only the whole file. With these hashes, a piece can be checked by itself.
        """
        size, digest = self._pinned[name]
        hasher = blake3()
        hashes = []
        for start in range(0, size, PIECE_BYTES):
            piece = _read_part(self._locate(name), start, PIECE_BYTES)
            if not piece:
                return []
            hasher.update(piece)
            hashes.append(hash_bytes(piece))
        return hashes if hasher.digest() == digest else []


class DataServer:
    """Serves the files of a data manifest from a directory; safe to use from threads."""

    def __init__(self, folder: Path, manifest: Manifest) -> None:
        self._folder = folder
        self._manifest = manifest
        self._entries = {entry.name: entry for entry in manifest.entries}
        self._hashes: dict[str, bytes] = {}
        self._lock = threading.Lock()

    def read(self, name: str, start: int) -> bytes:
        """Return the manifest, a file's chunk hashes (NAME.blocks), or its chunk at `start`.

        Raises:
            DataError: The data is missing, or does not match the manifest.
        """
        if name == MANIFEST:
            return encode_manifest(self._manifest)
        if name.endswith(BLOCKS_SUFFIX):
            return self._require_hashes(self._find(name.removesuffix(BLOCKS_SUFFIX)))
        entry = self._find(name)
        hashes = self._require_hashes(entry)
        number = start // BLOCK_BYTES
        data = _read_part(self._folder / entry.name, start, BLOCK_BYTES)
        if start % BLOCK_BYTES or not data or not is_block(hashes, number, data):
            raise DataError(f"{name} has no verified chunk at byte {start} here")
        return data

    def _find(self, name: str) -> ManifestEntry:
        if name not in self._entries:
            raise DataError(f"{name[:64]!r} is not one of the run's files")
        return self._entries[name]

    def _require_hashes(self, entry: ManifestEntry) -> bytes:
        with self._lock:
            if entry.name not in self._hashes:
                self._hashes[entry.name] = self._read_hashes(entry)
            return self._hashes[entry.name]

    def _read_hashes(self, entry: ManifestEntry) -> bytes:
        """Read a file's chunk hashes from its sidecar file, or else compute them."""
        path = self._folder / (entry.name + BLOCKS_SUFFIX)
        hashes = path.read_bytes() if path.is_file() else b""
        if not are_hashes_of(hashes, entry):
            hasher = BlockHasher()
            for start in range(0, entry.size_bytes, _READ_BYTES):
                hasher.update(_read_part(self._folder / entry.name, start, _READ_BYTES))
            hashes = hasher.finish()
        if not are_hashes_of(hashes, entry):
            raise DataError(f"{entry.name} is incomplete or damaged here")
        return hashes


def _read_part(path: Path, start: int, size: int) -> bytes:
    with translate_os_errors("cannot read", path), open_regular_file(path) as file:
        return os.pread(file.fileno(), size, start)
