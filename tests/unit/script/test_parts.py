"""Parts cover every step exactly, and a fingerprint tells data apart."""

from __future__ import annotations

import random
from itertools import pairwise
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from psyche_p2p.script.parts import fingerprint_dataset, seeded, select, split_evenly


@given(
    sizes=st.lists(st.integers(1, 8), min_size=1, max_size=4),
    cuts=st.sets(st.integers(0, 32)),
)
def test_any_division_trains_each_row_once(sizes: list[int], cuts: set[int]) -> None:
    """Steps may be short, and a share may span several."""
    steps = [[(step, row) for row in range(size)] for step, size in enumerate(sizes)]
    total = 8 * len(steps)
    bounds = sorted({0, total, *(cut for cut in cuts if cut < total)})
    shares = [select(range(*ends), 8, steps.__getitem__) for ends in pairwise(bounds)]
    assert [row for share in shares for row in share] == [row for step in steps for row in step]
    assert select(range(1), 8, steps.__getitem__) == [(0, 0)], "a rehearsal has a row"


@given(st.integers(0, 40), st.integers(1, 9))
def test_micro_batches_are_few_and_even(count: int, most: int) -> None:
    batches = split_evenly(range(count), most)
    assert [row for batch in batches for row in batch] == list(range(count))
    sizes = [len(batch) for batch in batches] or [0]
    assert max(sizes) <= min(most, min(sizes) + 1)
    assert (len(batches) - 1) * most < count


class _Augmented:
    def __len__(self) -> int:
        return 5

    def __getitem__(self, index: int) -> dict[str, Any]:
        noise = torch.rand(3) + random.random() + np.random.rand()
        return {"pixels": noise, "label": index, "path": object()}


def test_random_augmentation_does_not_make_data_private() -> None:
    assert fingerprint_dataset(_Augmented()) == fingerprint_dataset(_Augmented())


def test_computed_features_may_differ_in_their_last_bits() -> None:
    features = np.random.default_rng(0).random((20, 300))
    same, rounded, other = (
        fingerprint_dataset([{"mel": (factor * features).tolist()}]) for factor in (1, 1.000002, 2)
    )
    assert same == rounded != other


@pytest.mark.parametrize(
    "other",
    [[{"ids": [1, 2], "x": 0.5}] * 2, [{"ids": [1, 3], "x": 0.5}], [{"ids": [1, 2], "x": 0.6}]],
)
def test_other_rows_have_another_fingerprint(other: list[Any]) -> None:
    assert fingerprint_dataset([{"ids": [1, 2], "x": 0.5}]) != fingerprint_dataset(other)


@pytest.mark.slow
def test_one_edited_row_of_a_table_shows_but_no_computed_log_probability() -> None:
    from datasets import Dataset

    def fingerprint(edited: int, logps: float) -> str:
        rows = [
            {
                "chat": [{"content": "a"}],
                "ids": [index, int(index == edited)],
                "ref_chosen_logps": logps,
            }
            for index in range(3000)
        ]
        return fingerprint_dataset(Dataset.from_list(rows).shuffle(seed=0))

    assert fingerprint(edited=-1, logps=1.0) == fingerprint(edited=-1, logps=2.0)
    assert len({fingerprint(edited, logps=1.0) for edited in (-1, 1001, 1002)}) == 3


def test_seeding_leaves_the_scripts_generators_alone() -> None:
    def draw() -> tuple[float, float, float]:
        return random.random(), np.random.rand(), float(torch.rand(1))

    with seeded(1):
        expected = draw()
    with seeded(1):
        with seeded(2):
            assert draw() != expected
        assert draw() == expected
