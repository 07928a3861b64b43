"""The records, figures and bounds of `tools/bench competitors`, without running any system."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from lab.bench.competitors import fp8
from lab.bench.competitors.competitors import RECIPES, Score, compare, describe, find_length, save
from lab.bench.competitors.job import BASE, HIVEMIND, OURS, POINTS, TIGHT, TORCHFT, Job
from lab.bench.competitors.race import Outcome, find_longest_pause
from lab.bench.competitors.recorder import Recorder, Span
from lab.bench.figures import Figure
from lab.bench.plots import Results

from psyche_p2p.common.errors import LocalError


def make_run(name: str, speedup: float, **changes: Any) -> list[Figure]:
    outcome = Outcome([100.0], [4.0], 125.0, 50.0, 3.0, 40_000, 1.0, 0.0, passed_audits=1)
    return list(describe(name, Score(replace(outcome, **changes), single_s=100 * speedup)))


@pytest.mark.parametrize(
    ("speedup", "changes", "missed"),
    [
        (2.05, {"pause_s": 4.0}, set()),
        (2.04, {}, {"psyche-p2p.training_speedup"}),
        (
            1.39,
            {},
            {
                "psyche-p2p.training_speedup",
                "training_speedup_over_torchft",
                "training_speedup_over_hivemind",
            },
        ),
        (2.1, {"pause_s": 4.1}, {"pause"}),
        (2.1, {"sent_bytes": 41_000}, {"bytes_over_torchft"}),
        (2.1, {"passed_audits": 0}, {"passed_audits"}),
    ],
)
def test_check_needs_speed_a_short_pause_fewer_bytes_and_audits(
    speedup: float, changes: dict[str, Any], missed: set[str]
) -> None:
    runs = make_run(f"base.seed1.{OURS}", speedup, **changes)
    runs += make_run(f"base.seed1.{TORCHFT}", 2.3)
    runs += make_run(f"base.seed1.{HIVEMIND}", 1.4, sent_bytes=50_000)
    figures = compare({figure.name: figure.value for figure in runs}, BASE)
    assert {figure.name.removeprefix("base.") for figure in figures if not figure.is_met} == missed


def test_published_speedup_is_charged_for_the_last_audits() -> None:
    runs = {figure.name: figure.value for figure in make_run(f"base.seed1.{OURS}", 2.5)}
    summary = {figure.name: figure.value for figure in compare(runs, BASE)}
    assert summary[f"base.{OURS}.speedup"] == 2.0


def test_runs_are_saved_one_at_a_time(tmp_path: Path) -> None:
    (tmp_path / "runs.jsonl").touch()
    for name, speedup in (
        (f"tight.seed1.{OURS}", 9.0),
        (f"tight.seed2.{OURS}", 2.0),
        (f"tight.seed1.{TORCHFT}", 1.0),
        (f"base.seed1.{TORCHFT}", 5.0),
        (f"tight.seed1.{OURS}", 1.0),
    ):
        save(Results("runs", tmp_path), make_run(name, speedup), curves=[])
    assert (
        Results("runs", tmp_path).get_value("competitors.tight.training_speedup_over_torchft")
        == 1.5
    )


def test_run_on_a_busy_machine_is_not_saved(tmp_path: Path) -> None:
    (tmp_path / "runs.jsonl").touch()
    with pytest.raises(LocalError, match="too busy"):
        save(Results("runs", tmp_path), make_run(f"base.seed1.{OURS}", 2.0, overrun=0.04), [])
    assert not Results("runs", tmp_path).lines


def test_fp8_keeps_blocks_of_any_scale_within_four_percent() -> None:
    values = torch.linspace(-1, 1, 128) * torch.tensor([[1e-6], [0.0], [1e3]])
    errors = fp8.decode(fp8.encode(values)) - values
    assert (errors.norm(dim=1) <= 0.04 * values.norm(dim=1)).all()


def test_job_reaches_a_peer_unchanged(tmp_path: Path) -> None:
    job = Job(TORCHFT, RECIPES[TIGHT, TORCHFT], 1, 8, tmp_path, TIGHT)
    assert Job.decode(job.encode()) == job


def test_pause_counts_only_from_the_kill_on() -> None:
    spans = [Span(began_s, began_s + 1, 1) for began_s in (0, 20, 30, 33)]
    assert find_longest_pause(spans, since_s=25) == 5


def test_point_keeps_the_first_weights_that_reach_it(tmp_path: Path) -> None:
    job = Job(OURS, RECIPES[BASE, OURS], seed=1, samples=10 * POINTS, cache=tmp_path)
    job.folder.mkdir()
    writer = Recorder(Job.decode(job.encode()), peer=0)
    for samples in (9, 10, 19, 35):
        writer.on_progress(samples, {"weight": torch.tensor(samples)})
    reader = Recorder(job, peer=0)
    assert [int(reader.read_point(point)[1]["weight"]) for point in (1, 2, 3)] == [10, 35, 35]
    assert not reader.has_point(4)


@pytest.mark.parametrize(("loss", "length"), [(5, 1), (4.5, 2), (3.75, 8), (3.25, 32), (5.5, 0.5)])
def test_length_for_a_loss_is_interpolated_in_its_logarithm(loss: float, length: float) -> None:
    assert find_length({1: 5.0, 4: 4.0, 16: 3.5}, loss) == pytest.approx(length)
