"""Every test here is `nightly`, and has a time limit: what takes longer is a benchmark."""

import signal
from collections.abc import Iterator

import pytest

_LIMIT_S = 600


def pytest_itemcollected(item: pytest.Item) -> None:
    item.add_marker(pytest.mark.nightly)


@pytest.fixture(autouse=True)
def _limit_time() -> Iterator[None]:
    previous = signal.signal(signal.SIGALRM, lambda *_: pytest.fail(f"not done in {_LIMIT_S} s"))
    signal.alarm(_LIMIT_S)
    yield
    signal.alarm(0)
    signal.signal(signal.SIGALRM, previous)
