"""A coroutine on a thread, so that a replay can wait inside the unchanged training step."""

import math
import threading
from collections.abc import Callable
from concurrent.futures import CancelledError, Future

import torch


class Coroutine[ResultT]:
    """Runs a function as a coroutine: on its own thread, but only while `resume` waits for it.

    The function calls `suspend` when it `is_due`. Its thread preserves its stack and torch's
    thread-local modes, so suspending does not change what it computes.
    """

    def __init__(self, device: torch.device, clock: Callable[[], float]) -> None:
        self._device = device
        self._clock = clock
        # Each side releases one and waits for the other, so only one thread runs at a time.
        self._resumed = threading.Semaphore(0)
        self._suspended = threading.Semaphore(0)
        self._call: Future[ResultT] | None = None
        """The unfinished call. It is never marked as running, so it can always be cancelled."""
        self._deadline_s = math.inf

    @property
    def is_suspended(self) -> bool:
        return self._call is not None

    def start(self, function: Callable[[], ResultT]) -> None:
        """Prepare a call for `resume`, and unwind the suspended one, if any."""
        self.cancel()
        self._call = Future()
        arguments = (function, self._call, torch.get_num_threads())
        threading.Thread(target=self._run, args=arguments, name="replay", daemon=True).start()

    def cancel(self) -> None:
        """Unwind the suspended call, if any."""
        if self._call is not None:
            self._call.cancel()
            self._run_until(math.inf)
            self._call = None

    def resume(self, seconds: float) -> ResultT | None:
        """Run the call for about `seconds`; return its result, or None if it is suspended again."""
        call = self._call
        assert call is not None, "started"
        self._run_until(self._clock() + seconds)
        if not call.done():
            return None
        self._call = None
        return call.result()

    @property
    def is_due(self) -> bool:
        """True if the time that `resume` gave the call is up. This waits for a GPU's kernels."""
        if self._device.type != "cpu":  # queued kernels count too
            torch.accelerator.synchronize(self._device)
        return self._clock() >= self._deadline_s

    @property
    def overdue_s(self) -> float:
        """The time since the call has become due."""
        return self._clock() - self._deadline_s

    def suspend(self) -> None:
        """From within the call: wait for the next `resume`, or raise CancelledError."""
        self._suspended.release()
        self._resumed.acquire()
        if self._call is None or self._call.cancelled():
            raise CancelledError

    def _run_until(self, deadline_s: float) -> None:
        self._deadline_s = deadline_s
        self._resumed.release()
        self._suspended.acquire()

    def _run(self, function: Callable[[], ResultT], call: Future[ResultT], threads: int) -> None:
        torch.set_num_threads(threads)  # a new thread would use torch's default
        self._resumed.acquire()
        try:
            call.set_result(function())
        except Exception as error:  # noqa: BLE001 - `resume` raises it
            if not call.cancelled():
                call.set_exception(error)
        finally:
            self._suspended.release()
