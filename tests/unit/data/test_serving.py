"""Serving data and base models to peers: only content that matches the pinned hashes."""

from pathlib import Path

import numpy as np
import pytest

from psyche_p2p.common.errors import DataError
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.data.manifest import BLOCK_BYTES, Manifest, decode_manifest, digest_of_blocks
from psyche_p2p.data.serving import PIECE_BYTES, DataServer, PinnedFileServer
from psyche_p2p.data.tokens import open_token_files

SIZE = 5 * BLOCK_BYTES // 2
"""The file size: two and a half chunks."""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    tokens = np.arange(SIZE // 2, dtype="<u2") % 251
    (tmp_path / "a.bin").write_bytes(tokens.tobytes())
    return tmp_path


@pytest.fixture
def manifest(folder: Path) -> Manifest:
    return open_token_files(folder, ["*.bin"], 2, 256)[0]


def test_manifest_hashes_and_chunks_are_served(folder: Path, manifest: Manifest) -> None:
    server, whole = DataServer(folder, manifest), (folder / "a.bin").read_bytes()
    assert decode_manifest(server.read("manifest.txt", 0), "it") == manifest
    assert digest_of_blocks(server.read("a.bin.blocks", 0)) == manifest.entries[0].digest
    starts = range(0, SIZE, BLOCK_BYTES)
    assert b"".join(server.read("a.bin", start) for start in starts) == whole


def test_missing_or_damaged_data_is_not_served(folder: Path, manifest: Manifest) -> None:
    hashes = DataServer(folder, manifest).read("a.bin.blocks", 0)
    (folder / "a.bin.blocks").write_bytes(hashes)
    with (folder / "a.bin").open("r+b") as file:  # as in a partial download
        file.write(bytes(10))
    server = DataServer(folder, manifest)
    assert server.read("a.bin", BLOCK_BYTES)
    for name, start in (("a.bin", 0), ("a.bin", 7), ("a.bin", 1 << 40), ("../a.bin", 0)):
        with pytest.raises(DataError, match=r"no verified chunk|not one of the run's files"):
            server.read(name, start)
    (folder / "a.bin.blocks").unlink()
    with pytest.raises(DataError, match="incomplete or damaged here"):
        DataServer(folder, manifest).read("a.bin.blocks", 0)


def test_token_file_replaced_by_a_link_is_not_served(folder: Path, manifest: Manifest) -> None:
    server = DataServer(folder, manifest)
    assert server.read("a.bin", 0)
    (folder / "secret").write_bytes(b"s" * SIZE)
    (folder / "a.bin").unlink()
    (folder / "a.bin").symlink_to(folder / "secret")
    with pytest.raises(DataError, match="no verified chunk"):
        server.read("a.bin", 0)


def test_base_model_file_is_served_only_with_its_pinned_content(tmp_path: Path) -> None:
    path, content = tmp_path / "model.safetensors", bytes(range(256)) * (PIECE_BYTES // 200)
    lines = [f"{path.name} {len(content)} {hash_bytes(content).hex()}"]
    path.write_bytes(content)
    server = PinnedFileServer(tmp_path, lines)
    assert server.read(path.name, 0) + server.read(path.name, PIECE_BYTES) == content
    assert server.read(path.name, len(content) - 3) == content[-3:]
    for other in (b"s" * len(content), content[:-1] + b"s", b""):
        path.write_bytes(other)
        for either in (server, PinnedFileServer(tmp_path, lines)):
            with pytest.raises(DataError, match="no verified piece"):
                either.read(path.name, PIECE_BYTES)
