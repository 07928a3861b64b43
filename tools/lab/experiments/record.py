"""The result of one run as a JSON file, so that a matrix of runs can be resumed."""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import fmean
from typing import Any

from lab.localnet.peer import find_error_lines
from psyche_p2p.common.errors import StorageError
from psyche_p2p.common.events import Recorded, RoundClosed, Trained
from psyche_p2p.common.files import write_atomically
from psyche_p2p.common.ids import PeerId
from psyche_p2p.observe.event_log import read_events


@dataclass(frozen=True, slots=True)
class Cell:
    """The specification of one run in the matrix."""

    mix: str
    """The tiers, like 0,1,1."""
    seed: int
    rounds: int
    config: str
    """The configuration's file name and overrides; runs are comparable if this is equal."""

    @property
    def file_name(self) -> str:
        return f"{self.mix.replace(',', '-')}_seed{self.seed}.json"


@dataclass(frozen=True, slots=True)
class Record:
    """A run's specification and its results."""

    cell: Cell
    ok: bool
    problems: tuple[str, ...]
    seconds: float
    closed: int
    """Number of closed rounds."""
    accepted: tuple[int, ...]
    """Number of accepted contributions per peer."""
    heldout: dict[str, float]
    """Final held-out loss by tier."""
    losses: tuple[float | None, ...]
    """Mean training loss per round; None where no loss was finite."""
    nan_losses: int
    errors: int
    """Lines at ERROR level, and tracebacks, in all logs."""

    @property
    def is_complete(self) -> bool:
        """True if every peer's contribution was accepted in every round."""
        return all(count == self.closed == self.cell.rounds for count in self.accepted)


def make_record(cell: Cell, outcome: dict[str, Any], work: Path) -> Record:
    """Build a record from the outcome of `tools/localnet` and the peers' events and logs."""
    homes = [work / f"peer{number}" for number in range(len(outcome["peers"]))]
    recorded = [read_events(home / "events.jsonl") for home in homes]
    accepted = _accepted(recorded)
    by_round = _losses(recorded)
    losses = [loss for each in by_round.values() for loss in each]
    return Record(
        cell=cell,
        ok=bool(outcome["ok"]),
        problems=tuple(outcome["problems"]),
        seconds=outcome["seconds"],
        closed=outcome["rounds"],
        accepted=tuple(
            sum(peer["id"] in trainers for trainers in accepted.values())
            for peer in outcome["peers"]
        ),
        heldout=outcome["heldout"],
        losses=tuple(_finite_mean(by_round[number]) for number in sorted(by_round)),
        nan_losses=sum(not math.isfinite(loss) for loss in losses),
        errors=sum(len(find_error_lines(home.with_name(f"{home.name}.log"))) for home in homes),
    )


def save_record(record: Record, folder: Path) -> None:
    """Write a record atomically."""
    text = json.dumps(asdict(record), indent=2)
    write_atomically(folder / record.cell.file_name, (text + "\n").encode())


def load_record(path: Path) -> Record:
    """Read a record. Raises StorageError if the file is not one."""
    try:
        values = json.loads(path.read_text())
        cell = Cell(**values.pop("cell"))
        record = Record(cell=cell, **values)
    except (OSError, ValueError, TypeError, KeyError, AttributeError) as error:
        raise StorageError(f"{path}: not the record of a run: {error}", "remove it") from error
    return record


def find_record(cell: Cell, folder: Path) -> Record | None:
    """Return the stored record of `cell`, if any. Raises StorageError if its settings differ."""
    path = folder / cell.file_name
    if not path.exists():
        return None
    record = load_record(path)
    if record.cell != cell:
        raise StorageError(
            f"{path} is of {record.cell.rounds} rounds of {record.cell.config}, "
            f"not {cell.rounds} of {cell.config}",
            "name another --out",
        )
    return record


def _accepted(recorded: Iterable[Sequence[Recorded]]) -> dict[int, tuple[PeerId, ...]]:
    """Return the accepted trainers by round; all peers' logs agree on them."""
    return {
        entry.event.round: entry.event.trainers
        for events in recorded
        for entry in events
        if isinstance(entry.event, RoundClosed)
    }


def _losses(recorded: Iterable[Sequence[Recorded]]) -> dict[int, list[float]]:
    by_round: dict[int, list[float]] = {}
    for events in recorded:
        for entry in events:
            if isinstance(entry.event, Trained):
                by_round.setdefault(entry.event.round, []).append(entry.event.loss)
    return by_round


def _finite_mean(losses: Sequence[float]) -> float | None:
    finite = [loss for loss in losses if math.isfinite(loss)]
    return round(fmean(finite), 4) if finite else None
