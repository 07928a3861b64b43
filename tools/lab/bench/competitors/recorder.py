"""Simulated compute, and the files in which a peer of any system records its work and weights."""

import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor

from lab.bench.competitors.job import POINTS, SAMPLE_S, STEP_S, Job
from lab.trainer.pacing import pace
from lab.trainer.patch import Wrapper, wrap
from psyche_p2p.objectives import gradients
from psyche_p2p.optim import working


class Span(NamedTuple):
    """One micro-batch or optimizer step, in seconds since the epoch."""

    began_s: float
    ended_s: float
    simulated_s: float
    """Its intended duration, which it exceeds if the real computation lacks a core."""


class Recorder:
    """One peer's record. The peer's process writes it, and the benchmark reads it."""

    def __init__(self, job: Job, peer: int) -> None:
        self._job = job
        self._peer = peer
        self._spans_path = job.folder / f"peer{peer}.spans"
        self._saved_points = 0
        self.is_auditing = False
        """While True, compute takes its time, but is not recorded as training."""

    def simulate_compute(self) -> None:
        """Extend each micro-batch and Muon step of this process to its simulated duration."""

        def backpropagate(original: Wrapper, batch: Any, *args: Any) -> Any:
            with self._compute(SAMPLE_S * len(batch)):
                return original(batch, *args)

        def step(original: Wrapper, *args: Any) -> Any:
            with self._compute(STEP_S):
                return original(*args)

        wrap(gradients, "backpropagate", backpropagate)
        wrap(working, "muon_step_", step)

    def on_progress(self, samples: int, weights: Mapping[str, Tensor]) -> None:
        """Save the weights if the samples of all peers have reached the curve's next point."""
        while self._saved_points < min(POINTS, POINTS * samples // self._job.samples):
            self._saved_points += 1
            path = self._find_point(self._saved_points)
            unfinished = path.with_suffix(".new")
            copies = {name: weight.detach().clone() for name, weight in weights.items()}
            torch.save((time.time(), copies), unfinished)
            unfinished.replace(path)

    def has_point(self, point: int) -> bool:
        return self._find_point(point).exists()

    def read_point(self, point: int) -> tuple[float, dict[str, Tensor]]:
        """Return the time at which this peer reached a point, and its weights."""
        time_s, weights = torch.load(self._find_point(point))
        return time_s, weights

    def read_spans(self) -> list[Span]:
        lines = self._spans_path.read_text().splitlines()
        return [Span(*map(float, line.split())) for line in lines]

    def _find_point(self, point: int) -> Path:
        return self._job.folder / f"peer{self._peer}-{point}.pt"

    @contextmanager
    def _compute(self, seconds: float) -> Iterator[None]:
        began_s = time.time()
        with pace(seconds):
            yield
        if not self.is_auditing:
            with self._spans_path.open("a") as file:
                file.write(f"{began_s} {time.time()} {seconds}\n")
