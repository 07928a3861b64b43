"""`psyche-peer` with counters, whose totals it appends to a file whenever a round closes."""

import json
import os
import sys
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

from lab.processes import inspect_process, list_descendants
from psyche_p2p.cli.main import main
from psyche_p2p.common.events import Event, RoundClosed
from psyche_p2p.net.bulk.client import BulkClient
from psyche_p2p.net.gossip.pubsub import GossipFilter
from psyche_p2p.node.inbox import Dispatcher

_TOTALS_FILE = "totals.jsonl"


def read_totals(home: Path) -> dict[int, Counter[str]]:
    """Return a peer's totals at the close of each round."""
    lines = (home / _TOTALS_FILE).read_text().splitlines()
    return {index: Counter(totals) for index, totals in map(json.loads, lines)}


class _Counters:
    """The gossip messages that this peer has received, and its calls, in all and by method."""

    def __init__(self, home: Path) -> None:
        self._path = home / _TOTALS_FILE
        self._counts = Counter[str]()

    def on_message(self, *_: object) -> None:
        self._counts["messages"] += 1

    def on_call(self, *arguments: object) -> None:
        *_, method = arguments
        self._counts["calls"] += 1
        self._counts[f"calls.{method}"] += 1

    def on_event(self, event: Event) -> None:
        if isinstance(event, RoundClosed):
            cpu_s = sum(inspect_process(pid).cpu_s for pid in list_descendants(os.getpid()))
            totals = {**self._counts, "cpu_ms": round(1000 * cpu_s)}
            with self._path.open("a") as file:
                file.write(json.dumps([event.round, totals]) + "\n")


def _observe(owner: type, name: str, observer: Callable[..., None]) -> None:
    """Show the arguments of every call of a method to `observer` first."""
    method = getattr(owner, name)

    def observed(instance: object, *arguments: object) -> Any:
        observer(*arguments)
        return method(instance, *arguments)

    setattr(owner, name, observed)


if __name__ == "__main__":
    counters = _Counters(Path(sys.argv[sys.argv.index("--home") + 1]))
    _observe(GossipFilter, "on_message", counters.on_message)
    _observe(BulkClient, "_method", counters.on_call)
    _observe(Dispatcher, "emit", counters.on_event)
    main()
