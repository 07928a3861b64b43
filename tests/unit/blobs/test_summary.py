"""The numbers about a blob, against ones counted by hand."""

import numpy as np
import pytest

from psyche_p2p.blobs import SealedBlob, read_layout, seal_dense
from psyche_p2p.blobs.summary import (
    Strips,
    UpdateSummary,
    summarise_dense,
    summarise_update,
)
from psyche_p2p.cli.inspection.blob_report import decode_update
from psyche_p2p.wire import BlobKind
from tests.support.blobs.builders import (
    SHARED,
    make_tiny_update,
)


def decode(sealed: SealedBlob) -> Strips:
    return decode_update(read_layout(sealed.to_bytes()))


def test_each_tensor_is_counted_on_its_own() -> None:
    assert summarise_update({"a": (2, 4), "b": (4, 4)}, decode(make_tiny_update())) == [
        UpdateSummary("a", (2, 4), 2, 1, 5),
        UpdateSummary("b", (4, 4), 1, 0, 2),
        UpdateSummary("total", (24,), 3, 1, 29**0.5),
    ]


def test_strips_of_a_tensor_add_up() -> None:
    first = [("a", np.array([[3.0, 0, 1]])), ("a", np.array([[-4.0, 0, 0]]))]
    summary, _ = summarise_update({"a": (2, 3)}, first)
    assert [summary.nonzero, summary.positive, summary.norm] == pytest.approx([3, 2, 26**0.5])


def test_whole_tensors_have_their_extremes() -> None:
    array = np.array([[3, -4], [0, 0]], np.float32)
    sealed = seal_dense(BlobKind.PARAMETERS, SHARED, {"w": array})
    (summary,) = summarise_dense(read_layout(sealed.to_bytes()))
    assert (summary.least, summary.greatest, summary.norm) == (-4, 3, 5)
    assert (summary.shape, summary.dtype, summary.size_bytes) == ((2, 2), "float32", 16)
