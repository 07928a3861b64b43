"""The numbers about a blob, against ones counted by hand."""

from dataclasses import replace

import numpy as np
import pytest

from psyche_p2p.blobs import SealedBlob, read_layout, seal_dense
from psyche_p2p.blobs.summary import (
    Overlap,
    Strips,
    UpdateSummary,
    compare_updates,
    summarise_dense,
    summarise_update,
)
from psyche_p2p.cli.inspection.blob_report import decode_update
from psyche_p2p.common.ids import Tier
from psyche_p2p.optim.aggregation import list_stripes
from psyche_p2p.wire import BlobKind
from tests.support.blobs.builders import (
    MODEL,
    ORIGIN,
    SHARED,
    make_stripes,
    make_tiny_update,
    seal_stripes,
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
    second = [("a", np.array([[1.0, 1, -1]])), ("a", np.array([[-1.0, 1, 0]]))]
    summary, _ = summarise_update({"a": (2, 3)}, first)
    assert [summary.nonzero, summary.positive, summary.norm] == pytest.approx([3, 2, 26**0.5])
    assert compare_updates(first, second) == {"a": Overlap(3, 2, 0, 2)}


def test_whole_tensors_have_their_extremes() -> None:
    array = np.array([[3, -4], [0, 0]], np.float32)
    sealed = seal_dense(BlobKind.PARAMETERS, SHARED, {"w": array})
    (summary,) = summarise_dense(read_layout(sealed.to_bytes()))
    assert (summary.least, summary.greatest, summary.norm) == (-4, 3, 5)
    assert (summary.shape, summary.dtype, summary.size_bytes) == ((2, 2), "float32", 16)


def test_a_smaller_tier_is_compared_where_both_hold_the_parameters() -> None:
    (whole,), blocks = make_stripes(), list_stripes(MODEL)[0].count_blocks(1)
    part = replace(whole, codes_b=whole.codes_b[:blocks], integers_bk=whole.integers_bk[:blocks])
    full, half = seal_stripes([whole])[0], seal_stripes([part], replace(ORIGIN, tier=Tier(1)))[0]
    nonzero = int(np.count_nonzero(part.integers_bk))
    overlaps = compare_updates(decode(full), decode(half))
    assert sum(overlaps.values(), Overlap()) == Overlap(nonzero, nonzero, 0, 0)
