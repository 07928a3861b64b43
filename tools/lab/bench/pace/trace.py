"""What a paced trainer does when, as lines of JSON that the benchmark reads."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Literal

from lab.trainer.patch import Wrapper, wrap

Activity = Literal["passes", "audit", "quantize"]


@dataclass(frozen=True, slots=True)
class Span:
    """One activity, in Unix time."""

    activity: Activity
    began_s: float
    ended_s: float
    cpu_s: float
    round: int | None = None
    """The round whose passes these are."""

    @property
    def seconds(self) -> float:
        return self.ended_s - self.began_s


@contextmanager
def record(path: Path, activity: Activity, round_index: int | None = None) -> Iterator[None]:
    """Append the block's span to a trace."""
    began_s = time.time()
    cpu_s = time.thread_time()
    yield
    span = Span(activity, began_s, time.time(), time.thread_time() - cpu_s, round_index)
    with path.open("a") as file:
        file.write(json.dumps(asdict(span)) + "\n")


def record_calls(path: Path, activity: Activity, owner: object, name: str) -> None:
    """Append a span for every call of a function of a class or module."""

    def recorded(original: Wrapper, *args: Any, **kwargs: Any) -> Any:
        with record(path, activity):
            return original(*args, **kwargs)

    wrap(owner, name, recorded)


def read_trace(path: Path) -> list[Span]:
    """Return the spans that have been written completely."""
    lines = path.read_text().splitlines(keepends=True)
    return [Span(**json.loads(line)) for line in lines if line.endswith("\n")]
