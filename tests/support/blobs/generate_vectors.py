"""Golden blobs that an implementation in another language could check itself against.

    PYTHONPATH=tools python -m tests.support.vectors.regenerate  # only when the protocol changes

Each value follows from the bytes beside it by docs/reference/protocol.md, "Blobs", alone.
"""

from pathlib import Path
from typing import Any

import numpy as np

from psyche_p2p.blobs import (
    SealedBlob,
    compute_manifest,
    seal_dense,
    seal_teacher_targets,
)
from psyche_p2p.blobs.manifest import compute_blob_hash
from psyche_p2p.codec import TopLogits
from psyche_p2p.wire import BlobKind, encode
from tests.support.blobs.builders import (
    MODEL,
    ORIGIN,
    SHARED,
    make_stripes,
    make_tiny_update,
    seal_stripes,
)

FILE = Path(__file__).parent / "vectors.json"


def vectors() -> dict[str, Any]:
    """Every vector, computed by this implementation."""
    return {"blobs": [_blob(*blob) for blob in _blobs()], "manifests": _manifests()}


def _blobs() -> list[tuple[str, SealedBlob]]:
    top = TopLogits(
        np.array([[[0, 2, 9]], [[1, 2, 3]], [[7, 8, 9]], [[0, 1, 9]]]),
        np.array([[[0, -1, -2]], [[-0.1, 0, -30]], [[-0.5, -0.25, 0]], [[0, 0, 0]]], np.float32),
        np.array([[0.7], [1.0], [1.5], [2.302585]], np.float32),
    )
    parameters = {"w": np.arange(6, dtype=np.float32).reshape(2, 3), "b": np.ones(2, np.float32)}
    small = MODEL.model_copy(update={"vocab_size": 2, "hidden_size": 8, "max_tier": 0})
    index, (piece, _) = seal_stripes(make_stripes(small, shards=2, norm=0), ORIGIN, small, 2)
    return [
        ("update", make_tiny_update()),
        ("update, an index of zeros", index),
        ("piece", piece),
        ("teacher_targets", seal_teacher_targets(ORIGIN, top, 10)),
        ("parameters", seal_dense(BlobKind.PARAMETERS, SHARED, parameters)),
    ]


def _blob(name: str, sealed: SealedBlob) -> dict[str, Any]:
    return {
        "name": name,
        "bytes": sealed.to_bytes().hex(),
        "payload_hash": sealed.header.payload_hash.hex(),
        "manifest": encode(sealed.manifest).hex(),
        "blob_hash": sealed.blob_hash.hex(),
    }


def _manifests() -> list[dict[str, Any]]:
    """The hashes of blobs of zeros around the edge of a chunk."""
    sizes = [1, 2**20 - 1, 2**20, 2**20 + 1, 3 * 2**20]
    return [
        {"zeros": size, "blob_hash": compute_blob_hash(compute_manifest([bytes(size)])).hex()}
        for size in sizes
    ]
