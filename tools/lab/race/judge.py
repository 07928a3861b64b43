"""What a race shows: every contestant's held-out loss against the time, as a table and a plot."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from statistics import fmean, stdev

import numpy as np
import torch

from lab.plot import Curve
from lab.race.record import read_notes
from psyche_p2p.config import RunConfig
from psyche_p2p.data.samples import load_builtin_samples
from psyche_p2p.ids import Tier
from psyche_p2p.model.nn.gradients import compute_loss
from psyche_p2p.model.nn.transformer import model_from_state

_HELDOUT_SAMPLES = 256
_AT_ONCE = 32
_PLOTTED_FROM_S, _PLOTTED_EVERY_S = 60.0, 5.0
"""In the first minute everybody falls steeply, which would flatten the rest."""


@dataclass(frozen=True, slots=True)
class Result:
    """One contestant's race over one kind of link, with one seed."""

    name: str
    link: str
    seed: int
    steps: int
    seconds: float
    sent_bytes: int
    """By the mean peer."""
    losses: tuple[tuple[float, float], ...]
    """Seconds, and held-out nats a token then."""

    @property
    def last_loss(self) -> float:
        return self.losses[-1][1]

    def cut_off(self, seconds: float) -> Result:
        """Without what it learned after the race's time, by a straight line between two looks."""
        times, losses = zip(*self.losses, strict=True)
        if times[-1] <= seconds:
            return self
        last = (seconds, round(float(np.interp(seconds, times, losses)), 4))
        return replace(self, losses=(*(one for one in self.losses if one[0] < seconds), last))

    def find_time_to(self, loss: float) -> float | None:
        """When it was first that good, between two looks by a straight line."""
        before = self.losses[0]
        for seconds, found in self.losses:
            if found <= loss:
                fall = before[1] - found
                share = (before[1] - loss) / fall if fall else 1.0
                return before[0] + share * (seconds - before[0])
            before = (seconds, found)
        return None


def judge(name: str, link: str, seed: int, config: RunConfig, folders: Sequence[Path]) -> Result:
    """From the notes of all its peers, and the first one's parameters."""
    notes = [read_notes(folder) for folder in folders]
    samples = load_builtin_samples(config.data)
    tokens_bt = torch.from_numpy(samples.heldout_samples(0, _HELDOUT_SAMPLES))
    losses = []
    for note in notes[0]:
        model = model_from_state(config.model, torch.load(folders[0] / note.file), Tier(0))
        with torch.no_grad():
            parts = torch.split(tokens_bt, _AT_ONCE)
            found = [float(compute_loss(model, part_bt)) for part_bt in parts]
        losses.append((round(note.seconds, 1), round(fmean(found), 4)))
    last = notes[0][-1]
    sent = fmean(one[-1].sent_bytes for one in notes)
    return Result(name, link, seed, last.steps, round(last.seconds, 1), round(sent), tuple(losses))


def save(result: Result, path: Path) -> None:
    path.write_text(json.dumps(asdict(result)) + "\n")


def load(path: Path) -> Result:
    values = json.loads(path.read_text())
    return Result(**{**values, "losses": tuple(map(tuple, values["losses"]))})


def table_lines(results: Sequence[Result], alone: str) -> Iterator[str]:
    """A Markdown table; `alone` is whose last loss, with the same seed, is the line to beat."""
    names = ("contestant", "link", "runs", "s a step", "last loss", "as good as alone after")
    yield f"| {' | '.join(names)} | MB sent a peer |"
    yield "|---|---|---|---|---|---|---|"
    bars = {one.seed: one.last_loss for one in results if one.name == alone}
    for (name, link), found in _groups(results).items():
        last = [one.last_loss for one in found]
        spread = f" ± {stdev(last):.3f}" if len(last) > 1 else ""
        times = [one.find_time_to(bars[one.seed]) for one in found if one.seed in bars]
        reached = [time_s for time_s in times if time_s is not None]
        when = f"{fmean(reached):.0f} s" if reached and len(reached) == len(times) else "never"
        step_s = fmean(one.seconds / one.steps for one in found)
        megabytes = fmean(one.sent_bytes for one in found) / 1e6
        cells = [name, link, str(len(found)), f"{step_s:.2f}", f"{fmean(last):.3f}{spread}"]
        yield f"| {' | '.join(cells)} | {when} | {megabytes:.1f} |"


def curves_of(results: Sequence[Result], link: str, alone: str) -> Mapping[str, list[Curve]]:
    """For a plot: those over one kind of link, and who needs none, all seeds at the same times."""
    return {
        name: [_at_even_times(one) for one in found]
        for (name, its_link), found in _groups(results).items()
        if its_link == link or name == alone
    }


def _at_even_times(result: Result) -> Curve:
    seconds, losses = zip(*result.losses, strict=True)
    even = np.arange(_PLOTTED_FROM_S, seconds[-1], _PLOTTED_EVERY_S)
    return dict(zip(even.tolist(), np.interp(even, seconds, losses).tolist(), strict=True))


def _groups(results: Sequence[Result]) -> dict[tuple[str, str], list[Result]]:
    groups: dict[tuple[str, str], list[Result]] = {}
    for one in results:
        groups.setdefault((one.name, one.link), []).append(one)
    return groups
