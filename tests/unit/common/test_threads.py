"""The parallel map."""

import threading

import pytest

from psyche_p2p.common.threads import map_in_threads


def test_items_are_computed_at_once_and_only_a_few_ahead() -> None:
    together, items = threading.Barrier(3, timeout=60), iter(range(99))

    def double(item: int) -> int:
        if item < 3:
            together.wait()
        return 2 * item

    results = map_in_threads(double, items, 3)
    assert (next(results), next(items)) == (0, 7)
    assert list(results) == [2 * item for item in range(1, 99) if item != 7]


@pytest.mark.parametrize("threads", [1, 2])
def test_an_error_reaches_the_reader(threads: int) -> None:
    with pytest.raises(ZeroDivisionError):
        list(map_in_threads(lambda item: 1 / item, (1, 0, 2), threads))
