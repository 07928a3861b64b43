"""Update blobs: a trainer's sign update for one batch."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Generic

from psyche_p2p.blobs.layout import BlobView, Origin, SealedBlob, draft_header, seal_blob
from psyche_p2p.blobs.manifest import BlobError
from psyche_p2p.blobs.shards import read_index, seal_index
from psyche_p2p.codec import (
    SignsT_co,
    SignUpdate,
    VectorLayout,
    encode_signs,
    iterate_signs,
    join_signs,
)
from psyche_p2p.errors import WireError
from psyche_p2p.ids import PeerId
from psyche_p2p.wire import BlobHeader, BlobKind, SignedCommitment, TensorEntry

_PARAMETER_DTYPE = "float32"
_MAX_DIMENSIONS = 5  # of a convolution
_MAX_PARAMETERS = 1 << 40


@dataclass(frozen=True, slots=True)
class Update(Generic[SignsT_co]):
    """A parsed update blob."""

    header: BlobHeader
    layout: VectorLayout
    signs: SignsT_co


@dataclass(frozen=True, slots=True)
class StoredSigns:
    """A sign update in a blob, decoded one segment at a time on each iteration."""

    view: BlobView
    size: int

    def segments(self) -> Iterator[SignUpdate]:
        """Yield the segments; raise BlobError on reaching a malformed one."""
        sections = (section.name for section in self.view.header.sections)
        named = dict(zip(sections, self.view.sections(), strict=True))
        try:
            yield from iterate_signs(named, self.size)
        except WireError as error:
            raise BlobError(str(error)) from error


def seal_update(
    origin: Origin,
    layout: VectorLayout,
    signs: SignUpdate | Sequence[SealedBlob],
    *,
    tokens: int,
    loss: float,
    distrusted: tuple[PeerId, ...] = (),
    targets_commitment: SignedCommitment | None = None,
    base_precision: str = "",
    param_round: int = 0,
    is_fresh: bool = False,
) -> SealedBlob:
    """Seal a sign update, or the index of its pieces; the last four arguments are for auditors."""
    header = draft_header(
        BlobKind.UPDATE,
        origin,
        list_tensors(layout.shapes),
        tokens=tokens,
        loss=loss,
        targets_commitment=targets_commitment,
        base_precision=base_precision,
        param_round=param_round,
        is_fresh=is_fresh,
        distrusted=distrusted,
    )
    if not isinstance(signs, SignUpdate):
        return seal_index(header, signs)
    return seal_blob(header, list(encode_signs(signs, layout.size).items()))


def open_update(view: BlobView) -> Update[StoredSigns]:
    """Open an untrusted update lazily; BlobError is raised now or while its signs are read.

    Use `validate_blob` to check that it is the expected update.
    """
    layout = _read_layout(view.header)
    return Update(view.header, layout, StoredSigns(view, layout.size))


def read_update(view: BlobView) -> Update:
    """Decode a whole update into memory."""
    update = open_update(view)
    return Update(update.header, update.layout, join_signs(list(update.signs.segments())))


def check_update(view: BlobView) -> None:
    """Raise BlobError if `read_update` or `read_index` would, holding one segment in memory."""
    signs = open_update(view).signs
    for _ in read_index(view) if view.header.shard_count else signs.segments():
        pass


def has_signs(header: BlobHeader) -> bool:
    """Return whether a valid update is non-empty; an index does not tell, and passes."""
    return header.shard_count > 0 or any(
        section.name == "down" and section.size_bytes > 0 for section in header.sections
    )


def list_tensors(shapes: Mapping[str, tuple[int, ...]]) -> tuple[TensorEntry, ...]:
    """Return the header entries for a model's parameters."""
    return tuple(TensorEntry(name, shapes[name], _PARAMETER_DTYPE) for name in sorted(shapes))


def _read_layout(header: BlobHeader) -> VectorLayout:
    """Return the layout of the parameters that a header lists, or raise BlobError."""
    layout = VectorLayout.of({entry.name: entry.shape for entry in header.tensors})
    if header.tensors != list_tensors(layout.shapes):
        raise BlobError("the tensors are not float32 parameters, sorted by name, each once")
    for name, shape in layout.shapes.items():
        if len(shape) > _MAX_DIMENSIONS or not all(shape):
            raise BlobError(f"tensor {name!r:.100} of shape {shape!r:.60} is no parameter")
    if not 0 < sum(map(math.prod, layout.shapes.values())) <= _MAX_PARAMETERS:
        raise BlobError(f"more than {_MAX_PARAMETERS} parameters, or none")
    return layout
