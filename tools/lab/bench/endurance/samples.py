"""Samples of two running peers. Taking one costs the same in the last round as in the first."""

import json
import os
import re
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from lab.browser import Browser
from lab.localnet.peer import Peer
from lab.processes import Holdings, inspect_process, list_descendants
from psyche_p2p.common.events import Audited, Diverged
from psyche_p2p.node.storage.home import EVENTS, RunFolder

_STAT_BLOCK_BYTES = 512
_REFERENCE_STEPS = 20_000
_NEWEST_BAR = "document.querySelector('#rounds .times i:last-child')?.title ?? ''"
"""JavaScript for the tooltip of the last round that the dashboard has drawn."""


@dataclass(frozen=True, slots=True)
class Sample:
    """Both peers at one moment."""

    round: int
    """The number of rounds that both have applied."""
    time_s: float
    reference_s: float
    """The CPU time of a fixed loop, which shows whether the machine itself has slowed down."""
    processes: list[dict[str, Holdings]]
    """Each peer's processes, by role."""
    disk_bytes: list[dict[str, int]]
    """The space that is allocated in each peer's home, by part."""
    counts: dict[str, int]
    """Totals since the start: audits by verdict, and rounds by what became of them."""
    page_round: int
    """The last round that the browser shows."""


class Sampler:
    """Takes samples, and reads each of the peers' events and roots only once."""

    def __init__(self, peers: Sequence[Peer], browser: Browser) -> None:
        self._peers = peers
        self._browser = browser
        self._counts = Counter[str]()
        self._compared = 0
        """The number of rounds whose roots have been compared."""

    @property
    def applied(self) -> int:
        """The number of rounds that both peers have applied."""
        return min(peer.tally.param_round or 0 for peer in self._peers)

    def take(self) -> Sample:
        time_s = time.monotonic()
        processes = [_inspect_peer(peer) for peer in self._peers]
        self._count_events()
        self._count_rounds()
        shown = re.search(r"\d+", self._browser.evaluate(_NEWEST_BAR))
        return Sample(
            round=self.applied,
            time_s=time_s,
            reference_s=_time_reference(),
            processes=processes,
            disk_bytes=[_measure_home(peer.home) for peer in self._peers],
            counts=dict(self._counts),
            page_round=int(shown[0]) if shown else 0,
        )

    def _count_events(self) -> None:
        for peer in self._peers:
            for event in peer.tally.noted:
                if isinstance(event, Audited):
                    self._counts[event.verdict] += 1
                elif isinstance(event, Diverged):
                    self._counts["two roots"] += 1
            self._counts["two roots"] += len(peer.tally.contradicted)
            peer.tally.noted.clear()
            peer.tally.contradicted.clear()

    def _count_rounds(self) -> None:
        tallies = [peer.tally for peer in self._peers]
        for index in range(self._compared, self.applied):
            # A restarted peer loads a snapshot, and has no roots for the rounds that it skips.
            roots = [tally.roots[index + 1] for tally in tallies if index + 1 in tally.roots]
            if len(roots) == len(tallies):
                self._counts["one root" if len(set(roots)) == 1 else "two roots"] += 1
            if len(tallies[0].accepted.get(index, ())) == len(tallies):
                self._counts["both trained"] += 1
        self._compared = max(self._compared, self.applied)


def read_samples(path: Path) -> list[Sample]:
    """Read the samples of a run, without a last line that a kill has cut short."""
    samples = []
    for line in path.read_text().split("\n")[:-1]:
        values = json.loads(line)
        values["processes"] = [
            {role: Holdings(**held) for role, held in peer.items()} for peer in values["processes"]
        ]
        samples.append(Sample(**values))
    return samples


def _inspect_peer(peer: Peer) -> dict[str, Holdings]:
    found: dict[str, Holdings] = {}
    for pid, role in list_descendants(peer.pid).items():
        with suppress(OSError):  # it has exited
            found.setdefault(role, inspect_process(pid))
    return found


def _time_reference() -> float:
    began_s = time.thread_time()
    sorted(map(str, range(_REFERENCE_STEPS)))
    return time.thread_time() - began_s


def _measure_home(home: Path) -> dict[str, int]:
    run = RunFolder(next((home / "runs").iterdir()))
    parts = {str(run.store): "store", str(run.log): "block log"}
    parts |= {str(home / name): "event log" for name in (EVENTS, f"{EVENTS}.1")}
    sizes = Counter[str]()

    def add(folder: str, outer_part: str) -> None:
        with suppress(FileNotFoundError), os.scandir(folder) as entries:
            for entry in entries:
                part = parts.get(entry.path, outer_part)
                with suppress(FileNotFoundError):  # the peer goes on meanwhile
                    sizes[part] += entry.stat(follow_symlinks=False).st_blocks * _STAT_BLOCK_BYTES
                if entry.is_dir(follow_symlinks=False):
                    add(entry.path, part)

    add(str(home), "rest")
    return dict(sizes)
