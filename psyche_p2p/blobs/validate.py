"""Validate an untrusted blob against its expectation.

Cheap checks come first, and each stage runs only if the previous one passed, so memory and time are
spent only on a blob whose header matches the block log.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import Enum
from typing import Any

from blake3 import blake3

from psyche_p2p.blobs.dense import Tensor, check_dense_layout, check_finite, read_dense
from psyche_p2p.blobs.layout import (
    STRIPED,
    BlobView,
    Expectation,
    add_to_hash,
    check_kind,
    hash_payload,
    read_layout,
)
from psyche_p2p.blobs.manifest import BlobError, Buffer
from psyche_p2p.blobs.shards import check_table
from psyche_p2p.blobs.teacher_targets import check_teacher_targets
from psyche_p2p.blobs.update import check_update_layout
from psyche_p2p.common.ids import BlobHash
from psyche_p2p.wire import BlobHeader, BlobKind, TensorEntry

OnTensor = Callable[[str, Tensor], None]
_MAX_DETAIL_CHARACTERS = 400


class Flaw(Enum):
    """A validation failure's category, as the protocol names it (docs/reference/protocol.md)."""

    SIZE = "size"
    LAYOUT = "layout"
    HEADER = "header"
    UNEXPECTED = "unexpected"
    PAYLOAD_HASH = "payload_hash"
    CONTENT = "content"


@dataclass(frozen=True, slots=True)
class Reason:
    """One reason to reject a blob."""

    flaw: Flaw
    detail: str

    def __str__(self) -> str:
        """Format as one line, truncating attacker-chosen text."""
        return f"{self.flaw.value}: {self.detail[:_MAX_DETAIL_CHARACTERS]}"


def validate_blob(
    data: Buffer, expected: Expectation, on_tensor: OnTensor = lambda _name, _tensor: None
) -> list[Reason]:
    """Return the reasons to reject a blob, or an empty list. Never raises on bad bytes.

    `on_tensor` sees each dense tensor just after it is read, so that a large model is read from
    disk only once. The blob may still be rejected afterwards.
    """
    if not 0 < len(data) <= expected.max_bytes:
        cause = f"{len(data)} bytes, 1 to {expected.max_bytes} are allowed"
        return [Reason(Flaw.SIZE, cause)]
    try:
        view = read_layout(data, expected.most_header_bytes)
    except BlobError as error:
        return [Reason(Flaw.LAYOUT, str(error))]
    reasons = [Reason(Flaw.HEADER, problem) for problem in check_kind(view.header)]
    reasons += _check_expected(view.header, expected)
    if reasons:
        return reasons
    payload_hash, problems = _read_payload(view, on_tensor)
    if payload_hash != view.header.payload_hash:
        return [Reason(Flaw.PAYLOAD_HASH, "the sections are not what the header's hash says")]
    try:
        problems = problems or list(_check_content(view))
    except BlobError as error:
        problems = [str(error)]
    return [Reason(Flaw.CONTENT, problem) for problem in problems]


def _read_payload(view: BlobView, on_tensor: OnTensor) -> tuple[BlobHash, list[str]]:
    """Hash the payload and, in the same pass, scan each dense tensor and give it to `on_tensor`.

    Returns the payload hash, and a problem for each dense tensor with non-finite values.
    """
    is_dense = not any(check_dense_layout(view.header))
    if not is_dense:  # another kind of blob, or a broken one: `_check_content` tells which
        return hash_payload(view.payload), []
    hasher = blake3()
    problems: list[str] = []
    for section, (name, tensor) in zip(view.sections(), read_dense(view).items(), strict=True):
        add_to_hash(hasher, section)
        problems += check_finite(name, tensor)
        on_tensor(name, tensor)
    return BlobHash(hasher.digest()), problems


def _check_expected(header: BlobHeader, expected: Expectation) -> Iterator[Reason]:
    for name in _COMPARED:
        wanted = getattr(expected, name)
        actual = getattr(header, name)
        if wanted is not None and actual != wanted:
            yield Reason(Flaw.UNEXPECTED, f"{name} {_show(actual)}, expected {_show(wanted)}")
    # For `helper`, None is a value to expect, so `tier` says whether it is checked.
    if expected.tier is not None and header.helper != expected.helper:
        yield Reason(Flaw.UNEXPECTED, f"helper {header.helper}, expected {expected.helper}")
    if expected.tensors is not None and header.tensors != expected.tensors:
        difference = _first_difference(header.tensors, expected.tensors)
        yield Reason(Flaw.UNEXPECTED, f"tensors: {difference}")


def _check_content(view: BlobView) -> Iterator[str]:
    if view.header.kind is BlobKind.UPDATE:
        check_update_layout(view)
    elif view.header.kind in STRIPED:
        check_table(view)
    elif view.header.kind is BlobKind.TEACHER_TARGETS and view.header.batch is not None:
        yield from check_teacher_targets(view, view.header.batch.size)
    else:
        yield from check_dense_layout(view.header)


def _first_difference(actual: tuple[TensorEntry, ...], wanted: tuple[TensorEntry, ...]) -> str:
    for left, right in zip(actual, wanted, strict=False):
        if left != right:
            return f"{_show(left)}, expected {_show(right)}"
    return f"{len(actual)} of them, expected {len(wanted)}"


def _show(value: Any) -> str:
    """Format a value for a reason, truncating attacker-chosen text."""
    if isinstance(value, bytes):
        return value.hex()
    if isinstance(value, BlobKind):
        return value.name.lower()
    if isinstance(value, TensorEntry):
        return f"{value.name!r:.100} {value.shape!r:.60} {value.dtype:.20}"
    return f"{value}"[:200]


# The fields that `Expectation` and `BlobHeader` have in common, and that are compared as they are.
_COMPARED = (
    "kind",
    "run_id",
    "epoch",
    "round",
    "batch",
    "producer",
    "tier",
    "schema_hash",
    "codec",
    "tokens",
    "shard_count",
    "payload_hash",
)
