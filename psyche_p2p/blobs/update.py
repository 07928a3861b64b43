"""Update blobs: a trainer's quantized gradient or local steps for one batch.

In a round with one shard, an update's blob holds all of its stripes. With more shards the blob is
only an index, which lists a piece for each shard. `shards.py` explains these terms.

Equal payloads reveal a copied update, but two honest updates that are all zeros would be equal too.
So the payload ends with a *salt* section. In an update of zeros, the salt is the index of the
batch's first sample. In any other update it must be empty, or a copier could disguise a copy by a
salt of its own.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace

from psyche_p2p.blobs.layout import BlobView, Origin, SealedBlob, seal_blob
from psyche_p2p.blobs.manifest import BlobError
from psyche_p2p.blobs.shards import (
    ROLLOUTS,
    SALT,
    Shard,
    check_table,
    encode_index,
    encode_stripes,
    measure_stripes,
    read_index,
    seal_piece,
)
from psyche_p2p.codec import Quantized, VectorLayout
from psyche_p2p.common.threads import map_in_threads
from psyche_p2p.wire import BlobHeader, TensorEntry

_PARAMETER_DTYPE = "float32"
_MAX_DIMENSIONS = 5  # the weight of a 3D convolution has five
_MAX_PARAMETERS = 1 << 40


def seal_update(
    draft: BlobHeader,
    shards: Sequence[Shard],
    stripes: Sequence[Quantized],
    threads: int = 1,
    rollouts: bytes = b"",
) -> tuple[SealedBlob, list[SealedBlob]]:
    """Seal all stripes of an update, in the model's order; return its blob and its pieces.

    With one shard there are no pieces, and the blob itself holds the stripes.
    """
    frames = list(map_in_threads(Quantized.encode, stripes, threads))
    squares = list(map_in_threads(Quantized.compute_squared_norm, stripes, threads))
    encoded = []
    squared_norms = []
    for shard in shards:
        encoded.append([frames[stripe.index] for stripe in shard.stripes])
        squared_norms.append(math.fsum(squares[stripe.index] for stripe in shard.stripes))
    # Rollouts begin with a salt of their own, and take the place of that section.
    last = (ROLLOUTS, rollouts) if rollouts else (SALT, _make_salt(draft, math.fsum(squared_norms)))
    if len(shards) == 1:
        return seal_blob(draft, [*encode_stripes(encoded[0]), last]), []
    origin = Origin(draft.run_id, draft.epoch, draft.round, draft.tier, draft.schema_hash)
    pieces = [seal_piece(origin, *pair) for pair in zip(shards, encoded, strict=True)]
    index = replace(draft, shard_count=len(shards))
    return seal_blob(index, [encode_index(pieces, squared_norms), last]), pieces


def check_update_layout(view: BlobView) -> None:
    """Raise BlobError unless the tensors are parameters and the sections an index or stripes."""
    # Both `read_` functions are called only for the BlobError that they raise.
    read_update_layout(view.header)
    if view.header.shard_count:  # 0 unless the update is an index
        read_index(view)
    else:
        check_table(view)


def check_update_values(view: BlobView, whole: Shard, bits: float, max_norm: float) -> None:
    """Raise BlobError unless an update of valid layout has these bits and at most this norm.

    `whole` is the single shard of a round that is not sharded: it has all of the model's stripes.
    The norms that an index states for its pieces are trusted here; the reducers verify them.
    """
    if view.header.shard_count:
        squared_norm = math.fsum(entry.squared_norm for entry in read_index(view))
    else:
        squared_norm = measure_stripes(view, whole, bits)
    norm = math.sqrt(squared_norm)
    if norm > max_norm:
        raise BlobError(f"the update's norm is {norm:.4g}, at most {max_norm:.4g} is allowed")
    has_salt = view.header.sections[-1].name == SALT
    if has_salt and view.sections()[-1] != _make_salt(view.header, squared_norm):
        raise BlobError("the salt is not the first sample of a zero update, or else empty")


def list_tensors(shapes: Mapping[str, tuple[int, ...]]) -> tuple[TensorEntry, ...]:
    """Return the header entries for a model's parameters."""
    return tuple(TensorEntry(name, shapes[name], _PARAMETER_DTYPE) for name in sorted(shapes))


def read_update_layout(header: BlobHeader) -> VectorLayout:
    """Return the layout of the parameters that a header lists, or raise BlobError."""
    layout = VectorLayout.of({entry.name: entry.shape for entry in header.tensors})
    if header.tensors != list_tensors(layout.shapes):
        raise BlobError("the tensors are not float32 parameters, sorted by name, each once")
    for name, shape in layout.shapes.items():
        if len(shape) > _MAX_DIMENSIONS or not all(shape):
            raise BlobError(f"tensor {name!r:.100} of shape {shape!r:.60} is no parameter")
    if not 0 < layout.size <= _MAX_PARAMETERS:
        raise BlobError(f"more than {_MAX_PARAMETERS} parameters, or none")
    return layout


def _make_salt(header: BlobHeader, squared_norm: float) -> bytes:
    """Return the batch's first sample index for an update of zeros, and otherwise no bytes."""
    assert header.batch is not None, "every update has one"
    return b"" if squared_norm else header.batch.start.to_bytes(8, "little")
