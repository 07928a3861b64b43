"""The host's thread for one worker.

Nothing here has a timeout: a worker that owes an answer simply gets no work. The thread touches
only copies in the host's RAM, so it neither needs GPU memory nor races with the script.
"""

from __future__ import annotations

import math
import queue
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar

import torch
from torch import Tensor

from psyche_p2p.launch.script.exchange.buckets import Layout, slice_rows
from psyche_p2p.launch.script.exchange.frames import Channel, require
from psyche_p2p.launch.script.exchange.messages import (
    Answer,
    Dismiss,
    Failed,
    Finish,
    Hello,
    Probe,
    Slice,
    State,
    Task,
    Welcome,
)
from psyche_p2p.launch.script.exchange.quantize import Quantized, quantize

_PROBE_BYTES = 1 << 19
_PROBES = 3
"""TCP's slow start spoils the first."""
_FRESH_STEPS = 2
_POLL_S = 0.2
T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Copy:
    """A tensor that is sent exactly."""

    values: Tensor
    checksum: int
    is_on_device: bool


@dataclass(frozen=True, slots=True)
class Snapshot:
    """All that a worker must know of the host's state at one step, by name."""

    step: int
    numbers: dict[str, Any]
    tensors: dict[str, Copy]
    layout: Layout | None
    """None if the trained tensors are among the exact ones."""
    weights: list[Tensor]


@dataclass(frozen=True, slots=True)
class Reply:
    """A worker's valid answer to a task."""

    answer: Answer
    layout: Layout
    gradient: list[Quantized]
    transfer_s: float


class _Unwanted(Exception):
    """Ends a call whose answer the host no longer needs, but not the connection."""


class Connection:
    """One worker, and what the host has sent to it."""

    def __init__(self, name: str, channel: Channel) -> None:
        self.name = name
        self.channel = channel
        self.hello: Hello | None = None
        self.error: Exception | None = None
        """Why the connection has ended."""
        self._calls = queue.SimpleQueue[tuple[Future[Any], Callable[[], Any]] | None]()
        self._last_call = Future[Any]()
        self._thread = threading.Thread(target=self._run, name=f"worker {name}", daemon=True)
        self._round_trip_s = 0.0
        self._byte_s = math.inf
        """The time for one byte to the worker and one byte back."""
        self._numbers: dict[str, Any] = {}
        self._checksums: dict[str, int] = {}
        self._layout: Layout | None = None
        self._weights: list[Tensor] = []
        """The worker's weights. Each delta is taken from these, so rounding errors never add up."""
        self._step = 0
        self._is_ending = False

    def start(self, welcome: Welcome) -> None:
        self.submit(self._greet, welcome)
        self._thread.start()

    def end(self, last: Finish | Dismiss, final: Snapshot | None = None) -> None:
        """Send the last messages, without waiting for an answer that the worker still owes."""
        self._is_ending = True
        if final is not None:
            self.submit(self.send_state, final)
        self.submit(self.channel.send, last)
        self.submit(self.channel.drain)  # closing first could drop what is still on its way

    def abort(self, error: Exception) -> None:
        """End the connection and all its calls, without waiting. The first error is kept."""
        # Its frames would keep a copy of the weights alive for the rest of the training.
        error.__cause__ = None
        error.__context__ = None
        self.error = self.error or error.with_traceback(None)
        self.channel.interrupt()

    def close(self) -> None:
        self.channel.interrupt()
        self._calls.put(None)
        self._thread.join()  # a thread that is inside torch when Python exits aborts the process

    @property
    def is_idle(self) -> bool:
        return self._last_call.done()

    def estimate_transfer_s(self, values: int, bits: int) -> float:
        """Return the time that so many values need to the worker and back."""
        return self._round_trip_s + self._byte_s * values * bits / 8

    def submit(self, function: Callable[..., T], *arguments: Any) -> Future[T | None]:
        """Call a function in this worker's thread. The result is None if the connection ends."""
        self._last_call = Future()
        self._calls.put((self._last_call, partial(function, *arguments)))
        return self._last_call

    # The remaining methods run in the thread.

    def _run(self) -> None:
        for future, call in iter(self._calls.get, None):
            try:
                future.set_result(call() if self.error is None else None)
            except _Unwanted:
                future.set_result(None)
            except Exception as error:  # noqa: BLE001 - whatever it is, the host does the work
                self.abort(error)
                future.set_result(None)
            del call  # it holds a snapshot
        self._weights = []
        self._last_call = Future()
        self._last_call.set_result(None)
        self.channel.close()

    def _greet(self, welcome: Welcome) -> None:
        self.channel.send(welcome)
        self.hello = self.channel.receive(Hello)
        self.measure_bandwidth()

    def measure_bandwidth(self) -> None:
        padding = torch.zeros(_PROBE_BYTES, dtype=torch.uint8, device="cpu")
        self._round_trip_s = min(self._confirm(Probe()) for _ in range(_PROBES))
        padded_s = min(self._confirm(Probe(padding)) for _ in range(_PROBES))
        self._byte_s = max(padded_s - self._round_trip_s, padded_s / 4) / _PROBE_BYTES

    def _confirm(self, message: Probe) -> float:
        """Send a message, and return the time until the worker has acknowledged it."""
        began_s = time.monotonic()
        self.channel.send(message)
        self.channel.receive(Probe)
        return time.monotonic() - began_s

    def wait_for_answer(self) -> None:
        """Wait while the worker computes. After `end`, the current call has the result None."""
        while not self.channel.is_readable(_POLL_S):
            if self._is_ending:
                raise _Unwanted

    def send_state(self, snapshot: Snapshot) -> None:
        """Send what the worker lacks of a snapshot, except for the weight deltas."""
        known = self._numbers
        numbers = {k: v for k, v in snapshot.numbers.items() if k not in known or known[k] != v}
        trained = None
        if snapshot.layout is not None and snapshot.layout is not self._layout:
            trained = snapshot.layout.shapes
            self._weights = [bucket.make_zeros("cpu") for bucket in snapshot.layout.buckets]
        self.channel.send(State(numbers, list(known.keys() - snapshot.numbers.keys()), trained))
        for name, copy in snapshot.tensors.items():
            if self._checksums.get(name) != copy.checksum:
                shape = list(copy.values.shape)
                for rows in slice_rows(copy.values):
                    self.channel.send(Slice(name, shape, copy.values[rows], copy.is_on_device))
        self._numbers = snapshot.numbers
        self._checksums = {name: copy.checksum for name, copy in snapshot.tensors.items()}
        self._layout = snapshot.layout

    def send_weights(self, snapshot: Snapshot, bits: int, then: object = None) -> None:
        deltas = []
        for ours, theirs in zip(snapshot.weights, self._weights, strict=True):
            deltas.append(quantize(ours - theirs, bits))
            self.channel.send(deltas[-1])
        if then is not None:  # the worker need not wait for the bookkeeping below
            self.channel.send(then)
        for delta, theirs in zip(deltas, self._weights, strict=True):
            delta.add_to(theirs)
        self._step = snapshot.step

    def _catch_up(self, snapshot: Snapshot, task: Task) -> None:
        """Send further deltas where one would leave too large a rounding error."""
        if snapshot.layout is not self._layout:
            extra = [max(8, task.bits), task.bits]
        elif snapshot.step > self._step + _FRESH_STEPS:
            extra = [max(8, task.bits)]
        elif task.check is not None and task.bits < 8:
            extra = [task.bits]
        else:
            return
        self.send_state(snapshot)
        for bits in extra:
            self.send_weights(snapshot, bits)
        self._confirm(Probe())

    def exchange(self, snapshot: Snapshot, task: Task, frame: bytes) -> Reply | Failed:
        """Have the worker do a task, which `frame` encodes, and validate its answer."""
        self._catch_up(snapshot, task)
        began_s = time.monotonic()
        self.send_state(snapshot)
        self.send_weights(snapshot, task.bits, then=frame)
        self.wait_for_answer()
        expected = [len(blocks) for blocks in self._weights] if task.parts else []
        gradient = []
        for blocks in expected:
            message = self.channel.receive_any(Quantized, Failed)
            if isinstance(message, Failed):
                return message
            require(len(message.scales) == blocks, "a gradient of a wrong size")
            require(message.is_finite(), "a gradient that is not finite")
            gradient.append(message)
        answer = self.channel.receive_any(Answer, Failed)
        if isinstance(answer, Failed):
            return answer
        assert snapshot.layout is not None
        _validate(answer, task, snapshot.layout)
        transfer_s = time.monotonic() - began_s - answer.compute_s - answer.check_s
        return Reply(answer, snapshot.layout, gradient, max(0.0, transfer_s))


def _validate(answer: Answer, task: Task, layout: Layout) -> None:
    require(len(answer.outcomes) == len(task.parts), "a wrong number of losses")
    require(layout.shapes.keys() >= set(answer.unused), "an unknown tensor")
    require((answer.sketch is None) == (task.check is None), "a missing or unexpected check")
    require((answer.rollouts is None) == (task.prompts is None), "missing or unexpected rollouts")
    if answer.rollouts is not None and task.prompts is not None:
        rollouts = answer.rollouts
        rows, length = task.prompts["input_ids"].shape
        require(rollouts.dtype == torch.int64 and rollouts.ndim == 2, "rollouts are no tokens")
        require(len(rollouts) == rows and rollouts.shape[1] > length, "rollouts of a wrong shape")
