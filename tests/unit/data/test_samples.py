"""Samples: windows of the text, held-out ones never trained on, one shuffled order per pass."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from psyche_p2p.common.errors import DataError
from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.config import DataConfig
from psyche_p2p.data.manifest import Manifest, make_manifest
from psyche_p2p.data.samples import Permutation, TokenSamples

LENGTH = 8
SLOTS = 50
TOKENS = np.arange(SLOTS * LENGTH + 1, dtype=np.int32)


def counting_samples(heldout_fraction: float = 0.1, seed: int = 3) -> TokenSamples:
    """A corpus in which every token is its own position."""
    return TokenSamples(Manifest("test", ()), TOKENS, config(heldout_fraction, seed))


def config(heldout_fraction: float = 0.1, seed: int = 0) -> DataConfig:
    return DataConfig(sequence_length=LENGTH, shuffle_seed=seed, heldout_fraction=heldout_fraction)


def starts(samples: np.ndarray) -> list[int]:
    assert samples.dtype == np.int64
    return [int(row[0]) for row in samples]


def test_sample_is_a_window_and_the_token_after_it() -> None:
    rows = counting_samples().train_samples(BatchInterval(0, 5))
    assert rows.shape == (5, LENGTH + 1)
    for row in rows:
        assert row[0] % LENGTH == 0
        assert list(row) == list(range(row[0], row[0] + LENGTH + 1))


def test_batch_leaves_out_its_gaps() -> None:
    source = counting_samples()
    whole = source.train_samples(BatchInterval(0, 9))
    gapped = source.train_samples(BatchInterval(1, 9, gaps=(2, 4, 6, 8)))
    assert np.array_equal(gapped, whole[[1, 4, 5, 8]])


def test_bos_token_replaces_the_first_token_of_a_sample() -> None:
    plain, begun = (
        TokenSamples(
            Manifest("test", ()), TOKENS, config().model_copy(update={"bos_token_id": bos})
        )
        for bos in (0, 7)
    )
    before, after = (source.train_samples(BatchInterval(0, 5)) for source in (plain, begun))
    assert (after[:, 0] == 7).all()
    assert (after[:, 1:] == before[:, 1:]).all()


def test_heldout_samples_are_never_trained_on() -> None:
    source = counting_samples()
    heldout = starts(source.heldout_samples(0, 100))
    assert len(heldout) == len(set(heldout)) == source.heldout_count == 5
    for turn in range(3):
        batch = BatchInterval(45 * turn, 45 * (turn + 1))
        seen = starts(source.train_samples(batch))
        assert sorted(seen + heldout) == [LENGTH * slot for slot in range(SLOTS)]


def test_every_pass_has_its_own_order_and_every_seed_too() -> None:
    source = counting_samples()
    orders = [
        starts(source.train_samples(BatchInterval(0, 45))),
        starts(source.train_samples(BatchInterval(45, 90))),
        starts(counting_samples(seed=4).train_samples(BatchInterval(0, 45))),
    ]
    assert len({tuple(order) for order in orders}) == 3


def test_nothing_held_out_is_an_empty_array() -> None:
    assert counting_samples(0.0).heldout_samples(0, 10).shape == (0, LENGTH + 1)


def test_corpus_that_is_too_small_is_refused() -> None:
    with pytest.raises(DataError, match="9 tokens are too few for samples of 8"):
        TokenSamples(Manifest("test", ()), np.arange(9), config())


def test_manifest_notices_every_change() -> None:
    files = [("a.py", b"one"), ("b.py", b"two")]
    changed = [
        files[::-1],
        [("a.py", b"onetwo"), ("b.py", b"")],
        [("a.py", b"one"), ("c.py", b"two")],
        [("a.py", b"one"), ("b.py", b"twO")],
    ]
    digests = {make_manifest("bytes", entries).digest for entries in [files, *changed]}
    assert len(digests) == 5
    assert make_manifest("bytes", files).digest != make_manifest("words", files).digest


@pytest.mark.slow
@given(size=st.integers(1, 700), seed=st.integers(0, 2**53 - 1))
def test_every_index_is_hit_exactly_once(size: int, seed: int) -> None:
    permutation = Permutation(size, seed, "test")
    assert sorted(permutation[index] for index in range(size)) == list(range(size))


def test_seeds_and_labels_give_different_orders() -> None:
    orders = {
        tuple(Permutation(50, seed, label)[index] for index in range(50))
        for seed in range(3)
        for label in ("a", "b")
    }
    assert len(orders) == 6


def test_adjacent_indices_are_scattered() -> None:
    permutation = Permutation(10_000, 7, "test")
    steps = [abs(permutation[index + 1] - permutation[index]) for index in range(500)]
    # the mean distance of two random indices is a third of the size, give or take 5%
    assert 2900 < sum(steps) / len(steps) < 3800


def test_huge_permutation_is_computed_lazily() -> None:
    permutation = Permutation(2**50 + 3, 1, "test")
    assert len({permutation[index] for index in range(100)}) == 100


@pytest.mark.parametrize("index", [-1, 10])
def test_index_outside_is_refused(index: int) -> None:
    with pytest.raises(IndexError):
        Permutation(10, 1, "test")[index]


def test_empty_permutation_is_refused() -> None:
    with pytest.raises(ValueError):
        Permutation(0, 1, "test")
