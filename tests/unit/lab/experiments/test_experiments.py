"""`tools/experiments`: resuming a matrix of runs, and its table and plot."""

from __future__ import annotations

import math
import xml.etree.ElementTree as ET
from dataclasses import replace
from pathlib import Path

import pytest
from lab.experiments.record import Cell, Record, find_record, make_record, save_record
from lab.experiments.report import curves_of, make_rows, table_lines
from lab.plot import plot_lines

from psyche_p2p.common.errors import StorageError
from psyche_p2p.common.events import RoundClosed, Trained
from psyche_p2p.common.ids import PeerId
from psyche_p2p.observe.event_log import EventLog

MIXES = ("0,0,0", "0,1,1")


def record_of(mix: str, seed: int, loss: float, *, ok: bool = True) -> Record:
    cell = Cell(mix, seed, 4, "nano.toml")
    return Record(
        cell=cell,
        ok=ok,
        problems=() if ok else ("out of luck",),
        seconds=10.0,
        closed=4,
        accepted=(4, 4, 4),
        heldout={"0": loss, "1": loss + 1},
        losses=(5.0, 4.0, None, 3.0),
        nan_losses=1,
        errors=0,
    )


def test_the_table_compares_means_over_seeds_with_the_first_mix() -> None:
    losses = {"0,0,0": (2.0, 2.2), "0,1,1": (2.4, 2.2)}
    records = [
        record_of(mix, seed, loss) for mix, each in losses.items() for seed, loss in enumerate(each)
    ]
    baseline, mixed = make_rows(records, MIXES)
    assert baseline.difference_percent == {"0": 0.0, "1": 0.0}
    assert mixed.heldout["0"].mean == 2.3
    assert mixed.heldout["0"].deviation == pytest.approx(math.sqrt(0.02), abs=1e-4)
    assert mixed.difference_percent == {"0": 9.52, "1": 6.45}
    assert mixed.is_within_bar
    assert mixed.nan_losses == 2


def test_mix_with_high_loss_exceeds_the_threshold() -> None:
    rows = make_rows([record_of("0,0,0", 0, 2.0), record_of("0,1,1", 0, 2.31)], MIXES)
    assert [row.is_within_bar for row in rows] == [True, False]


def test_a_failed_run_is_counted_and_its_loss_is_not() -> None:
    records = [record_of("0,0,0", 0, 2.0), record_of("0,0,0", 1, 9.0, ok=False)]
    (row,) = make_rows(records, MIXES)
    assert (row.runs, row.failed, row.heldout["0"].mean) == (2, 1, 2.0)
    assert "2 (1 failed)" in list(table_lines([row]))[-1]


def test_missed_round_marks_the_row_incomplete() -> None:
    missed = replace(record_of("0,0,0", 0, 2.0), accepted=(4, 3, 4))
    (row,) = make_rows([missed], MIXES)
    assert not row.is_complete


def test_a_run_is_read_off_events_and_logs(tmp_path: Path) -> None:
    """Errors are those at ERROR level: INFO, nanogpt and a peer called error are none."""
    peers = [PeerId("a"), PeerId("b")]
    for number in range(len(peers)):
        home = tmp_path / f"peer{number}"
        home.mkdir()
        with EventLog.open(home / "events.jsonl") as log:
            log.write(Trained(0, 0, 4, 5.0 + number, 512, 0.1))
            log.write(Trained(1, 0, 4, math.nan if number else 4.0, 512, 0.1))
            log.write(RoundClosed(0, 3, 2, 2, tuple(peers), (), 1024))
            log.write(RoundClosed(1, 4, 1, 2, (peers[0],), (peers[1],), 1536))
    (tmp_path / "peer0.log").write_text(
        "12:00:00 INFO of nanogpt: no error\n12:00:01 run found name=error\n"
        "12:00:02 ERROR the disk is full\n"
    )
    outcome = {
        "ok": True, "problems": [], "seconds": 3.0, "rounds": 2, "heldout": {"0": 4.0},
        "peers": [{"id": peer} for peer in peers],
    }  # fmt: skip
    record = make_record(Cell("0,0", 0, 2, "nano.toml"), outcome, tmp_path)
    assert (record.errors, record.nan_losses) == (1, 1)
    assert record.losses == (5.5, 4.0)
    assert record.accepted == (2, 1)
    assert not record.is_complete


def test_stored_record_is_found_and_a_mismatched_one_refused(tmp_path: Path) -> None:
    record = record_of("0,0,0", 0, 2.0)
    save_record(record, tmp_path)
    found = find_record(record.cell, tmp_path)
    assert found is not None
    assert found.heldout == record.heldout
    assert find_record(replace(record.cell, seed=1), tmp_path) is None
    with pytest.raises(StorageError, match=r"4 rounds of nano\.toml, not 5"):
        find_record(replace(record.cell, rounds=5), tmp_path)
    (tmp_path / record.cell.file_name).write_text('{"cell": {}}')
    with pytest.raises(StorageError, match="not the record of a run"):
        find_record(record.cell, tmp_path)


@pytest.mark.parametrize("count", [0, 1, 3])
def test_the_plot_is_an_image_with_a_line_a_mix(count: int) -> None:
    records = [record_of(MIXES[n % 2], n, 2.0) for n in range(count)]
    root = ET.fromstring("\n".join(plot_lines(curves_of(records, MIXES), "round", "loss")))
    lines = [element for element in root if element.tag.endswith("polyline")]
    assert len(lines) == min(count, 2)
    assert "nan" not in ET.tostring(root, encoding="unicode")
