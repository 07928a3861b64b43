"""The result of one run as a JSON file, so that a matrix of runs can be resumed."""

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import fmean

from lab.localnet.outcome import Outcome, list_mean_losses
from lab.localnet.peer import Peer
from psyche_p2p.common.errors import StorageError
from psyche_p2p.common.files import write_atomically


@dataclass(frozen=True, slots=True)
class Cell:
    """The specification of one run in the matrix."""

    mix: str
    """The tiers, like 0,1,1."""
    seed: int
    rounds: int
    batch_size: int
    """The samples of a round, of all peers together."""
    config: str
    """The configuration's file name and overrides; runs are comparable if this is equal."""

    @property
    def tiers(self) -> tuple[int, ...]:
        return tuple(map(int, self.mix.split(",")))

    @property
    def name(self) -> str:
        return f"{self.mix.replace(',', '-')}_seed{self.seed}"


@dataclass(frozen=True, slots=True)
class Record:
    """A run's specification and its results. Dictionaries have the tiers that were trained."""

    cell: Cell
    problems: list[str]
    """The failed checks of `tools/localnet`: two roots, an error in a log, and so on."""
    seconds: float
    tokens: int
    has_one_root: bool
    accepted: float
    """The fraction of the peers' updates that the run accepted."""
    heldout: dict[str, float]
    """The final held-out loss."""
    losses: list[float]
    """Each round's training loss, as a mean over the peers."""
    peaks_mb: dict[str, list[int]]
    """The peak RSS of a trainer process, for each trainer and each round but its first."""


def make_record(
    cell: Cell, outcome: Outcome, peers: Sequence[Peer], peaks_mb: dict[str, list[int]]
) -> Record:
    """Build the record of a network that has ended."""
    tallies = [peer.tally for peer in peers]
    rounds = tallies[0].accepted.values()
    return Record(
        cell=cell,
        problems=list(outcome.problems),
        seconds=outcome.seconds,
        tokens=outcome.tokens,
        has_one_root=outcome.roots_equal,
        accepted=fmean(map(len, rounds)) / len(peers) if rounds else 0.0,
        heldout={tier: loss for tier, loss in outcome.heldout.items() if int(tier) in cell.tiers},
        losses=[round(loss, 4) for loss in list_mean_losses(tallies)],
        peaks_mb=peaks_mb,
    )


def save_record(record: Record, folder: Path) -> None:
    """Write a record atomically."""
    text = json.dumps(asdict(record))
    write_atomically(folder / f"{record.cell.name}.json", (text + "\n").encode())


def find_record(cell: Cell, folder: Path) -> Record | None:
    """Return the stored record of `cell`, if any. Raises StorageError if its settings differ."""
    path = folder / f"{cell.name}.json"
    if not path.exists():
        return None
    try:
        values = json.loads(path.read_text())
        record = Record(cell=Cell(**values.pop("cell")), **values)
    except (OSError, ValueError, TypeError, KeyError, AttributeError) as error:
        raise StorageError(f"{path}: not the record of a run: {error}", "remove it") from error
    if record.cell != cell:
        cause = f"{path} is of {_describe(record.cell)}, not {_describe(cell)}"
        raise StorageError(cause, "name another --out")
    return record


def _describe(cell: Cell) -> str:
    return f"{cell.rounds} rounds of {cell.batch_size} samples with {cell.config}"
