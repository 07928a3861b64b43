"""Content-addressed blobs: chunk manifests, kinds, validation, and the store on disk."""

from psyche_p2p.blobs.check import check_blob
from psyche_p2p.blobs.dense import read_dense, seal_dense
from psyche_p2p.blobs.layout import BlobView, Expectation, Origin, SealedBlob, read_layout
from psyche_p2p.blobs.manifest import (
    CHUNK_BYTES,
    MAX_BLOB_BYTES,
    BlobError,
    compute_blob_hash,
    compute_manifest,
    decode_manifest,
)
from psyche_p2p.blobs.partial import PartialBlob
from psyche_p2p.blobs.store import BlobStore, damaged_blob
from psyche_p2p.blobs.teacher_targets import (
    expect_run_targets,
    read_rollouts,
    read_teacher_targets,
    seal_teacher_targets,
)
from psyche_p2p.blobs.update import list_tensors, seal_update
from psyche_p2p.blobs.validate import Flaw, Reason, validate_blob

__all__ = [
    "CHUNK_BYTES",
    "MAX_BLOB_BYTES",
    "BlobError",
    "BlobStore",
    "BlobView",
    "Expectation",
    "Flaw",
    "Origin",
    "PartialBlob",
    "Reason",
    "SealedBlob",
    "check_blob",
    "compute_blob_hash",
    "compute_manifest",
    "damaged_blob",
    "decode_manifest",
    "expect_run_targets",
    "list_tensors",
    "read_dense",
    "read_layout",
    "read_rollouts",
    "read_teacher_targets",
    "seal_dense",
    "seal_teacher_targets",
    "seal_update",
    "validate_blob",
]
