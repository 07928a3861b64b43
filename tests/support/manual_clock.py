"""A `Clock` that only tests move."""


class ManualClock:
    """A clock that moves only when told to."""

    def __init__(self, start_ms: int = 0) -> None:
        self._elapsed_ms = 0
        self._start_ms = start_ms

    def time_ms(self) -> int:
        return self._start_ms + self._elapsed_ms

    def monotonic_s(self) -> float:
        return self._elapsed_ms / 1000

    def advance_ms(self, by_ms: int) -> None:
        if by_ms < 0:
            raise ValueError(f"time cannot run backwards (by_ms={by_ms})")
        self._elapsed_ms += by_ms
