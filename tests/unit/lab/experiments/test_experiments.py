"""`tools/experiments`: its runs, bars, table and plot, and resuming."""

import xml.etree.ElementTree as ET
from dataclasses import replace
from pathlib import Path

import pytest
from lab.experiments.__main__ import list_cells, make_config
from lab.experiments.record import Cell, Record, find_record, save_record
from lab.experiments.report import curves_of, list_misses, table_lines
from lab.localnet.plan import Plan
from lab.plot import plot_lines

from psyche_p2p.common.errors import StorageError
from psyche_p2p.config import load_run_config


def record_of(mix: str, *heldout: float, seed: int = 0) -> Record:
    """Return a sound run, with a held-out loss for each tier from 0 on."""
    return Record(
        cell=Cell(mix, seed, 4, 12, "nano"),
        problems=[],
        seconds=10.0,
        tokens=6144,
        has_one_root=True,
        accepted=1.0,
        heldout={str(tier): loss for tier, loss in enumerate(heldout)},
        losses=[5.0, 4.0, 4.25, 3.0],
        peaks_mb={str(tier): [900, 700 - 100 * tier, 800] for tier in range(len(heldout))},
    )


BASELINE = record_of("0,0,0", 2.0)
MIXED = record_of("0,1,1", 2.1, 2.2)


def test_mixes_share_one_batch_and_a_lone_peer_has_a_third_on_the_same_schedule() -> None:
    cells = list_cells([(0, 0, 0), (0, 1, 1, 1), (0,)], 1, 64, 12, "nano")
    base = load_run_config(Path("nano"))
    configs = [make_config(cell, Plan(cell.tiers), base, ()) for cell in cells]
    assert [config.rounds.global_batch_size for config in configs] == [12, 12, 4]
    for config in configs:
        assert config.run.total_tokens == 64 * config.round_tokens
        assert config.schedule.warmup_tokens == 8 * config.round_tokens


def test_the_table_compares_a_mix_with_the_baseline_and_the_lone_peer_of_its_seed() -> None:
    other_seed = [record_of("0,0,0", 9.0, seed=1), record_of("0", 9.0, seed=1)]
    *_, row = table_lines([*other_seed, BASELINE, record_of("0", 2.8), MIXED])
    assert row == (
        "| 0,1,1 | 0 | 6,144 | 2.100 / 2.200 | +5.0% | -25.0% | 0.25 | one | 100% "
        "| 700 / 600 | 900 / 900 | 10 |"
    )


def test_a_close_mix_and_a_far_worse_lone_peer_miss_no_bar() -> None:
    assert not list(list_misses([BASELINE, MIXED, record_of("0", 3.0)]))


@pytest.mark.parametrize(
    ("record", "miss"),
    [
        (record_of("0,1,1", 2.31, 2.2), "the loss of tier 0 is 15.5% above the baseline's"),
        (record_of("0,1,1", 2.0, 2.31), "the loss of tier 1 is 15.5% above the baseline's"),
        (record_of("0,1,1", 2.0), "a tier has no held-out loss"),
        (replace(MIXED, has_one_root=False), "the peers disagree on the parameters"),
        (replace(MIXED, losses=[5.0, 3.0, 3.6, 4.1, 2.0]), "the loss spiked by 1.10 nats"),
        (replace(MIXED, problems=["out of luck"], losses=[]), "out of luck"),
    ],
)
def test_a_missed_bar_is_named(record: Record, miss: str) -> None:
    assert list(list_misses([BASELINE, record])) == [f"tiers 0,1,1, seed 0: {miss}"]


def test_nothing_is_compared_with_a_failed_run() -> None:
    failed = replace(BASELINE, problems=["out of luck"], losses=[])
    *_, first, second = table_lines([failed, MIXED])
    assert first.startswith("| 0,0,0 (failed) |")
    assert "2.100 / 2.200 | - | - |" in second


def test_stored_record_is_found_and_a_mismatched_one_refused(tmp_path: Path) -> None:
    save_record(MIXED, tmp_path)
    assert find_record(MIXED.cell, tmp_path) == MIXED
    assert find_record(replace(MIXED.cell, seed=1), tmp_path) is None
    with pytest.raises(StorageError, match="4 rounds of 12 samples with nano, not 5"):
        find_record(replace(MIXED.cell, rounds=5), tmp_path)
    (tmp_path / "0-1-1_seed0.json").write_text('{"cell": {}}')
    with pytest.raises(StorageError, match="not the record of a run"):
        find_record(MIXED.cell, tmp_path)


@pytest.mark.parametrize("count", [0, 1, 3])
def test_the_plot_is_an_image_with_a_line_a_mix(count: int) -> None:
    records = [BASELINE, MIXED, record_of("0,0,0", 2.0, seed=1)][:count]
    root = ET.fromstring("\n".join(plot_lines(curves_of(records), "round", "loss")))
    lines = [element for element in root if element.tag.endswith("polyline")]
    assert len(lines) == min(count, 2)
