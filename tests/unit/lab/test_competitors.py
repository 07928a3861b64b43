"""The records, figures and bounds of `tools/bench competitors`, without running any system."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from lab.bench.competitors.competitors import RECIPES, Score, compare
from lab.bench.competitors.job import HIVEMIND, OURS, POINTS, TORCHFT, Job
from lab.bench.competitors.race import Outcome, find_longest_pause
from lab.bench.competitors.recorder import Recorder, Span


def make_score(speedup: float, sent_bytes: int, passed_audits: int = 0) -> Score:
    return Score(Outcome([], [], 0.0, 0.0, sent_bytes, 1.0, 0.0, passed_audits), speedup)


@pytest.mark.parametrize(
    ("ours", "missed"),
    [
        (make_score(1.81, 39, 1), set()),
        (make_score(1.72, 39, 1), set()),  # within the margin of the regression baseline
        (make_score(1.71, 39, 1), {"speedup_over_torchft"}),
        (make_score(1.39, 39, 1), {"speedup_over_torchft", "speedup_over_hivemind"}),
        (make_score(1.81, 41, 1), {"bytes_over_torchft"}),
        (make_score(1.81, 39, 0), {"passed_audits"}),
    ],
)
def test_check_needs_speed_fewer_bytes_and_audits(ours: Score, missed: set[str]) -> None:
    scores = {OURS: [ours], TORCHFT: [make_score(2.0, 40)], HIVEMIND: [make_score(1.4, 50)]}
    figures = compare(scores, is_quick=False)
    assert {figure.name for figure in figures if not figure.is_met} == missed


def test_every_system_has_three_tuning_runs() -> None:
    assert {len(set(recipes)) for recipes in RECIPES.values()} == {3}


def test_pause_counts_only_from_the_kill_on() -> None:
    spans = [Span(began_s, began_s + 1, 1) for began_s in (0, 20, 30, 33)]
    assert find_longest_pause(spans, since_s=25) == 5


def test_point_keeps_the_first_weights_that_reach_it(tmp_path: Path) -> None:
    job = Job(OURS, RECIPES[OURS][0], seed=1, samples=10 * POINTS, cache=tmp_path)
    job.folder.mkdir()
    writer = Recorder(Job.decode(job.encode()), peer=0)
    for samples in (9, 10, 19, 35):
        writer.on_progress(samples, {"weight": torch.tensor(samples)})
    reader = Recorder(job, peer=0)
    assert [int(reader.read_point(point)[1]["weight"]) for point in (1, 2, 3)] == [10, 35, 35]
    assert not reader.has_point(4)
