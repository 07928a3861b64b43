"""Data mixtures: exact proportions in every cycle, and no repeats within a pass."""

from collections import Counter
from pathlib import Path

import numpy as np
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from psyche_p2p.common.errors import DataError
from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.config import DataConfig, DataPartConfig, RunConfig, load_run_config
from psyche_p2p.data.load import load_samples, pin_data, unpin_data
from psyche_p2p.data.manifest import Manifest
from psyche_p2p.data.samples import MixedSamples, Mixing, Part, TokenSamples
from tests.support.paths import ROOT

NANO = ROOT / "configs" / "nano.toml"
weights = st.lists(st.integers(1, 9), min_size=1, max_size=5)


@given(weights, st.integers(0, 99))
def test_every_cycle_has_exactly_the_weights(weights: list[int], seed: int) -> None:
    mixing = Mixing(weights, seed)
    places = [mixing.place(index) for index in range(3 * mixing.cycle)]
    for turn in range(3):
        cycle = places[turn * mixing.cycle : (turn + 1) * mixing.cycle]
        counts = Counter(part for part, _ in cycle)
        assert [counts[part] for part in range(len(weights))] == weights
    for part, weight in enumerate(weights):
        within = sorted(index for owner, index in places if owner == part)
        assert within == list(range(3 * weight))


def test_far_indices_cost_no_more_than_near_ones() -> None:
    mixing = Mixing([700, 299, 1], 5)
    part, within = mixing.place(10**15 + 7)
    assert within // [700, 299, 1][part] == (10**15 + 7) // 1000


def part(name: str, weight: int, **values: object) -> DataPartConfig:
    return DataPartConfig.model_validate({"name": name, "weight": weight, **values})


def run_config(*parts: DataPartConfig, manifest: str = "") -> RunConfig:
    data = DataConfig(
        provider="mixture",
        parts=parts,
        sequence_length=8,
        heldout_fraction=0.1,
        manifest=manifest,
    )
    return load_run_config(NANO).model_copy(update={"data": data})


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Two corpora whose token values identify their part and slot."""
    for number, name in enumerate(("low", "high")):
        (tmp_path / name).mkdir()
        slots = np.repeat(np.arange(number * 128, number * 128 + 100), 8)
        (tmp_path / name / "a.bin").write_bytes(np.append(slots, 0).astype("<u2").tobytes())
    return tmp_path


LOW = part("low", 3, provider="tokens", files=("low/*.bin",))
HIGH = part("high", 1, provider="tokens", files=("high/*.bin",))


def test_samples_come_in_the_stated_shares(folder: Path) -> None:
    samples = load_samples(run_config(LOW, HIGH), folder)
    rows = samples.train_samples(BatchInterval(0, 80))
    assert [bool(row[0] < 128) for row in rows].count(True) == 60
    assert len({int(row[0]) for row in rows}) == 80
    assert samples.train_samples(BatchInterval(13, 14)).tolist() == rows[13:14].tolist()
    gapped = samples.train_samples(BatchInterval(3, 71, gaps=(5, 70)))
    assert gapped.tolist() == rows[[3, 4, 70]].tolist()
    with_builtin = load_samples(run_config(LOW, part("text", 1, provider="builtin")), folder)
    assert with_builtin.train_samples(BatchInterval(0, 5)).shape == (5, 9)


@pytest.mark.slow
def test_held_out_samples_come_in_the_same_shares(folder: Path) -> None:
    samples = load_samples(run_config(LOW, HIGH), folder)
    assert samples.heldout_count == 20
    heldout = [int(row[0]) for row in samples.heldout_samples(0, 99)]
    assert sum(token < 128 for token in heldout[:12]) == 9
    trained = {int(row[0]) for row in samples.train_samples(BatchInterval(0, 360))}
    assert trained.isdisjoint(heldout)
    assert samples.heldout_samples(0, 0).shape == (0, 9)
    assert samples.heldout_samples(99, 5).shape == (0, 9)


def make_part(number: int, weight: int, heldout_count: int) -> Part:
    """Return a part whose held-out samples begin with 100 * `number` + their index."""
    slots = np.arange(100 * number - 1, 100 * number + heldout_count + 1)
    config = DataConfig(sequence_length=1, heldout_tail=heldout_count)
    return Part(f"part{number}", weight, TokenSamples(Manifest("", ()), slots, config))


@given(st.lists(st.tuples(st.integers(1, 1000), st.integers(1, 30)), min_size=1, max_size=5))
@example([(1, 1), (1, 8), (1, 26)])
def test_held_out_set_has_all_samples_and_begins_with_every_part(
    sizes: list[tuple[int, int]],
) -> None:
    parts = [make_part(number, *size) for number, size in enumerate(sizes, 1)]
    samples = MixedSamples(parts, shuffle_seed=0)
    heldout = samples.heldout_samples(0, samples.heldout_count)[:, 0].tolist()
    each = [part.samples.heldout_samples(0, 30)[:, 0].tolist() for part in parts]
    assert sorted(heldout) == [token for tokens in each for token in tokens]
    assert sorted(heldout[: len(parts)]) == [tokens[0] for tokens in each]
    # Trainers share an evaluation, and so read it in pieces.
    assert samples.heldout_samples(2, 3)[:, 0].tolist() == heldout[2:5]


def test_a_heavy_part_that_is_held_out_alone_gives_all_its_samples(folder: Path) -> None:
    parts = LOW.model_copy(update={"weight": 35}), HIGH.model_copy(update={"heldout": False})
    heldout = load_samples(run_config(*parts), folder).heldout_samples(0, 99)
    assert [int(row[0]) < 128 for row in heldout] == [True] * 10


def test_manifest_names_every_file_of_every_part(folder: Path) -> None:
    manifest = load_samples(run_config(LOW, HIGH), folder).manifest
    assert [entry.name for entry in manifest.entries] == ["low/low/a.bin", "high/high/a.bin"]
    assert manifest.encoding == "mixture (low uint16-le, high uint16-le)"
    right = manifest.digest.hex()
    assert load_samples(run_config(LOW, HIGH, manifest=right), folder).manifest == manifest
    with pytest.raises(DataError, match=f"manifest is [0-9a-f]+, but the run expects {right}"):
        load_samples(run_config(HIGH, LOW, manifest=right), folder)


def test_pinning_covers_every_part(folder: Path) -> None:
    config = run_config(LOW, HIGH)
    pinned = pin_data(config, load_samples(config, folder))
    assert [part.size_bytes for part in pinned.data.parts] == [1602, 1602]
    assert unpin_data(pinned) == config
    (folder / "high" / "a.bin").write_bytes(bytes(1602))
    with pytest.raises(DataError, match="high: the data's manifest is"):
        load_samples(pinned, folder)


def test_error_in_a_part_names_the_part(folder: Path) -> None:
    missing = part("far", 1, provider="tokens", files=("far/*.bin",))
    with pytest.raises(DataError, match=r"far: no file below .* matches"):
        load_samples(run_config(LOW, missing), folder)
    pinned = LOW.model_copy(update={"manifest": "ab" * 32})
    with pytest.raises(DataError, match="low: the data's manifest is"):
        load_samples(run_config(pinned, HIGH), folder)
