"""The nightly tier's time limit: what takes longer is a benchmark."""

from __future__ import annotations

import signal
from collections.abc import Iterator

import pytest

_LIMIT_S = 600


@pytest.fixture(autouse=True)
def _limit_time() -> Iterator[None]:
    previous = signal.signal(signal.SIGALRM, lambda *_: pytest.fail(f"not done in {_LIMIT_S} s"))
    signal.alarm(_LIMIT_S)
    yield
    signal.alarm(0)
    signal.signal(signal.SIGALRM, previous)
