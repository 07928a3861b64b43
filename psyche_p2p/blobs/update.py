"""Updates as blobs: a trainer's votes on the parameters for one batch."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Generic

from psyche_p2p.blobs.layout import BlobView, Origin, SealedBlob, draft_header, seal_blob
from psyche_p2p.blobs.manifest import BlobError
from psyche_p2p.codec import (
    SignsT_co,
    SignUpdate,
    VectorLayout,
    encode_signs,
    iterate_votes,
    join_votes,
)
from psyche_p2p.errors import WireError
from psyche_p2p.ids import PeerId
from psyche_p2p.wire import BlobHeader, BlobKind, SignedCommitment, TensorEntry

_PARAMETER_DTYPE = "float32"
_MAX_PARAMETERS = 1 << 40


@dataclass(frozen=True, slots=True)
class Update(Generic[SignsT_co]):
    """What an update says."""

    header: BlobHeader
    layout: VectorLayout
    votes: SignsT_co


@dataclass(frozen=True, slots=True)
class StoredVotes:
    """An update's votes, decoded a segment at a time whenever somebody goes through them."""

    view: BlobView
    size: int

    def segments(self) -> Iterator[SignUpdate]:
        """Also a BlobError where they are not well-formed."""
        sections = (section.name for section in self.view.header.sections)
        named = dict(zip(sections, self.view.sections(), strict=True))
        try:
            yield from iterate_votes(named, self.size)
        except WireError as error:
            raise BlobError(str(error)) from error


def seal_update(
    origin: Origin,
    layout: VectorLayout,
    votes: SignUpdate,
    *,
    tokens: int,
    loss: float,
    distrusted: tuple[PeerId, ...] = (),
    lesson: SignedCommitment | None = None,
    base_precision: str = "",
    param_round: int = 0,
    is_fresh: bool = False,
) -> SealedBlob:
    """The blob of an update; the last four are for those who repeat it."""
    header = draft_header(
        BlobKind.UPDATE,
        origin,
        list_tensors(layout.shapes),
        tokens=tokens,
        loss=loss,
        lesson=lesson,
        base_precision=base_precision,
        param_round=param_round,
        is_fresh=is_fresh,
        distrusted=distrusted,
    )
    return seal_blob(header, list(encode_signs(votes, layout.size).items()))


def open_update(view: BlobView) -> Update[StoredVotes]:
    """The update in a blob from anywhere; a BlobError if it is none, now or from its votes.

    Whether it is the update one wanted is for `validate_blob` to say.
    """
    layout = _read_layout(view.header)
    return Update(view.header, layout, StoredVotes(view, layout.size))


def read_update(view: BlobView) -> Update:
    """The same with all votes in memory."""
    update = open_update(view)
    return Update(update.header, update.layout, join_votes(list(update.votes.segments())))


def check_update(view: BlobView) -> None:
    """A BlobError if `read_update` would raise one; never has more than a part in memory."""
    for _ in open_update(view).votes.segments():
        pass


def has_votes(header: BlobHeader) -> bool:
    """Whether a valid update says anything at all."""
    return any(section.name == "down" and section.size_bytes > 0 for section in header.sections)


def list_tensors(shapes: Mapping[str, tuple[int, ...]]) -> tuple[TensorEntry, ...]:
    """How a header lists a model's parameters."""
    return tuple(TensorEntry(name, shapes[name], _PARAMETER_DTYPE) for name in sorted(shapes))


def _read_layout(header: BlobHeader) -> VectorLayout:
    """The parameters that a header lists; a BlobError if there can be none such."""
    layout = VectorLayout.of({entry.name: entry.shape for entry in header.tensors})
    if header.tensors != list_tensors(layout.shapes):
        raise BlobError("the tensors are not float32 parameters, sorted by name, each once")
    for name, shape in layout.shapes.items():
        if len(shape) > 2 or not all(shape):
            raise BlobError(f"tensor {name!r:.100} of shape {shape!r:.60} is no parameter")
    if not 0 < sum(map(math.prod, layout.shapes.values())) <= _MAX_PARAMETERS:
        raise BlobError(f"more than {_MAX_PARAMETERS} parameters, or none")
    return layout
