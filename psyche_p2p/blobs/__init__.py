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
    read_teacher_targets,
    seal_teacher_targets,
)
from psyche_p2p.blobs.update import list_tensors, seal_update
from psyche_p2p.blobs.validate import Flaw, Reason, validate_blob

__all__ = [
    "CHUNK_BYTES",
    "MAX_BLOB_BYTES",
    "compute_manifest",
    "compute_blob_hash",
    "decode_manifest",
    "BlobError",
    "BlobView",
    "SealedBlob",
    "read_layout",
    "Origin",
    "list_tensors",
    "seal_update",
    "seal_dense",
    "read_dense",
    "seal_teacher_targets",
    "read_teacher_targets",
    "expect_run_targets",
    "Expectation",
    "Flaw",
    "Reason",
    "validate_blob",
    "BlobStore",
    "damaged_blob",
    "PartialBlob",
    "check_blob",
]
