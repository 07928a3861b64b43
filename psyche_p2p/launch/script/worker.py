"""A worker: it takes the host's weights and state, and answers with gradients or rollouts.

It serves from inside its script's first training step, where the model has been prepared exactly
as it would be for training. Nothing that it holds is needed by the host.
"""

from __future__ import annotations

import math
import queue
import threading
import time
from collections.abc import Callable
from contextlib import closing
from typing import Any

import torch
from torch import Tensor, nn

from psyche_p2p import __version__
from psyche_p2p.common.errors import ConfigError, ModelError, VersionError, WireError
from psyche_p2p.launch.script.checks import list_constants, measure_gradient, take_fingerprint
from psyche_p2p.launch.script.exchange.buckets import Layout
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
from psyche_p2p.launch.script.mirror import is_number, name_path
from psyche_p2p.launch.script.passes import Passes
from psyche_p2p.launch.script.session import WorkerSession, say

_PROGRESS_EVERY_S = 60.0


class Replica:
    """This machine's copy of the host's weights and mirrored state."""

    def __init__(self, passes: Passes) -> None:
        self._passes = passes
        self._mirror = passes.mirror
        self._paths = self._mirror.list_paths()
        self._numbers: dict[str, Any] = {}
        self._is_polled = False
        self._slices: list[Tensor] = []
        self.layout = Layout({})
        self.weights: list[Tensor] = []
        """The sum of the received deltas in fp32, where small ones do not round away."""
        self.device: str | None = None
        """Where that sum is kept, if not beside the model."""
        self._deltas = 0
        self.missing: set[str] = set()
        """The names that this script has no variable for."""
        self.rounded: set[str] = set()
        """The tensors whose dtype here cannot hold the host's values."""

    def poll(self) -> None:
        """Find the variables that passes have created, best while the host is not waiting."""
        for path in self._mirror.poll():
            self._paths[name_path(path)] = path
        self._is_polled = True

    def on_state(self, state: State) -> None:
        require(all(map(is_number, state.numbers.values())), "a mirrored value is no number")
        if not self._is_polled:
            self.poll()
        self._is_polled = False
        self._numbers |= state.numbers
        for name in state.dropped:
            self._numbers.pop(name, None)
        for name, value in self._numbers.items():  # all of them, since passes write some
            self._note(name, is_set=self._mirror.assign(self._paths.get(name, ""), value))
        if state.trained is not None:
            self._set_trained(state.trained)

    def _note(self, name: str, *, is_set: bool) -> None:
        if is_set:
            self.missing.discard(name)
        else:
            self.missing.add(name)

    def _set_trained(self, shapes: dict[str, list[int]]) -> None:
        tensors = {}
        for name, shape in shapes.items():
            tensor = self._mirror.tensors.get(self._paths.get(name, ""))
            if tensor is None or list(tensor.shape) != shape or not tensor.is_floating_point():
                raise ModelError(
                    f"the host trains {self._paths.get(name, 'a tensor')} with shape {shape}, "
                    "which this machine's model does not have",
                    "run the same script with the same arguments and library versions",
                )
            tensors[name] = tensor
        for tensor in self._passes.list_trained().values():
            tensor.requires_grad = False
        for tensor in tensors.values():
            tensor.requires_grad = True
        self.layout = Layout(tensors)
        self.weights.clear()
        self.weights += (
            bucket.make_zeros(self.device or bucket.device) for bucket in self.layout.buckets
        )
        self._deltas = 0

    def on_delta(self, delta: Quantized) -> None:
        """Apply the next bucket's weight delta. The buckets take turns."""
        require(self.weights, "a weight delta before any trained tensor")
        index = self._deltas % len(self.weights)
        self._deltas += 1
        delta.add_to(self.weights[index])
        self.layout.buckets[index].write_weights(self.weights[index])

    def on_slice(self, piece: Slice) -> None:
        values = piece.values
        fits = values.ndim == len(piece.shape) and list(values.shape[1:]) == piece.shape[1:]
        first = self._slices[0] if self._slices else values
        require(fits and first.dtype == values.dtype, "a slice does not fit its tensor")
        self._slices.append(values.reshape(-1))
        lacking = math.prod(piece.shape) - sum(map(len, self._slices))
        require(lacking >= 0, "a tensor has too many values")
        if not lacking:
            require(values.numel() or list(values.shape) == piece.shape, "an impossible shape")
            whole = torch.cat(self._slices).view(piece.shape)
            self._slices.clear()
            self._note(piece.name, is_set=self._set_tensor(piece, whole))

    def _set_tensor(self, piece: Slice, values: Tensor) -> bool:
        path = self._paths.get(piece.name, "")
        own = self._mirror.tensors.get(path)
        if own is None:
            device = self._passes.device if piece.is_on_device else "cpu"
            return self._mirror.assign(path, values.to(device))
        is_same_kind = own.is_floating_point() == values.is_floating_point()
        cast = values.to(own.dtype) if is_same_kind and not values.is_complex() else values
        self.rounded.discard(piece.name)
        if cast is not values and not torch.equal(cast.to(values.dtype), values):
            self.rounded.add(piece.name)
        # Writing to a view would also change its base, where the host may have taken another view.
        if (own.shape, own.dtype) == (cast.shape, cast.dtype) and own._base is None:
            own.detach().copy_(cast)
            return True
        is_plain = self._mirror.get_value(path) is own and not isinstance(own, nn.Parameter)
        return is_plain and self._mirror.assign(path, cast.to(own.device))


class Worker:
    """Answers the host's messages on one connection.

    Another thread reads them. So a worker that is still computing at the end of the training takes
    the final weights, and the host need not wait for it.
    """

    activity = "computing gradients"

    def __init__(self, passes: Passes, channel: Channel) -> None:
        self.passes = passes
        self.channel = channel
        self.replica = Replica(passes)
        self.handlers: dict[type, Callable[[Any], None]] = {
            Probe: channel.send,
            State: self.replica.on_state,
            Slice: self.replica.on_slice,
            Quantized: self.replica.on_delta,
            Task: self._on_task,
        }
        self.queues: dict[type, queue.SimpleQueue[Any]] = {}
        """For the kinds of messages that are not meant for the script's thread."""
        self._messages = queue.SimpleQueue[Any]()
        self._error: Exception | None = None
        self._has_last_message = False
        self._steps = 0
        self._told_s = -math.inf
        self._last_failure = ""

    def serve(self) -> Finish:
        """Work until the host's training is complete."""
        reader = threading.Thread(target=self._read, name="read", daemon=True)
        reader.start()
        try:
            while not isinstance(message := self.receive(), Finish | Dismiss):
                self._handle(message)
        finally:
            self.channel.interrupt()
            reader.join()
        if isinstance(message, Dismiss):
            raise ConfigError(f"the host continues without this worker: {message.reason}")
        self._require_final_weights(message.required)
        return message

    def receive(self) -> Any:
        return self.take(self._messages)

    def take(self, source: queue.SimpleQueue[Any]) -> Any:
        """Wait for a queue's next message, or raise what has broken the connection."""
        message = source.get()
        if self._error is not None or message is None:  # the host makes up for the queued work
            raise self._error or ConnectionAbortedError()
        return message

    def _handle(self, message: object) -> None:
        try:
            self.handlers[type(message)](message)
        except ConnectionError:
            if not self._has_last_message:  # else the host needs no more answers
                raise

    def _read(self) -> None:
        try:
            while not self._has_last_message:
                message = self.channel.receive_any(Finish, Dismiss, *self.handlers, *self.queues)
                self._has_last_message = isinstance(message, Finish | Dismiss)
                self.queues.get(type(message), self._messages).put(message)
            self.channel.interrupt()  # this tells the host that everything has arrived
        except Exception as error:  # noqa: BLE001 - the script's thread raises it
            self._error = error
        for each in (self._messages, *self.queues.values()):
            each.put(None)

    def _require_final_weights(self, required: list[str]) -> None:
        if self.replica.missing.intersection(required):
            raise ModelError(
                "the final weights do not fit this machine's model",
                "use the model that the host has saved",
            )
        if self.replica.rounded.intersection(required):
            say(
                "the training is complete. This machine's precision cannot hold the exact final "
                "weights, so its script ends here; the host has the result"
            )
            raise SystemExit(0)

    def _on_task(self, task: Task) -> None:
        layout = self.replica.layout
        try:
            answer = self._compute(task)
            if task.parts:
                self._send_gradient(task.bits)
        except (ConnectionError, WireError):
            raise
        except Exception as error:  # noqa: BLE001 - whatever the script raises, the host takes over
            self.channel.send(Failed(self._explain(error)))
        else:
            self.channel.send(answer)
            if task.parts:
                self._count_step()
        finally:
            layout.swap_gradients({})
        self.replica.poll()

    def _compute(self, task: Task) -> Answer:
        passes = self.passes
        layout = self.replica.layout
        began_s = time.monotonic()
        if task.loss_scale != 1:
            passes.set_loss_scale(task.loss_scale)
        sketch = None
        if task.check is not None:
            sketch = measure_gradient(passes, layout, [passes.adopt(task.check)]).sketch
            self._require_finite(is_finite=bool(sketch.isfinite().all()))
        checked_s = time.monotonic()
        passes.seed(task.seed)
        rollouts = None if task.prompts is None else passes.generate(task.prompts).cpu()
        outcomes = [passes.compute(passes.adopt(part)) for part in task.parts]
        return Answer(
            outcomes=outcomes,
            unused=[name for name, tensor in layout.tensors.items() if tensor.grad is None],
            missing=list(self.replica.missing),
            sketch=sketch,
            rollouts=rollouts,
            compute_s=time.monotonic() - checked_s,
            check_s=checked_s - began_s,
        )

    def _send_gradient(self, bits: int) -> None:
        scale = self.passes.get_loss_scale()
        for bucket in self.replica.layout.buckets:
            gradient = quantize(bucket.read_gradient(), bits)
            self._require_finite(is_finite=gradient.is_finite())
            gradient.scales.div_(scale)
            self.channel.send(gradient)

    def _require_finite(self, *, is_finite: bool) -> None:
        if not is_finite:
            # A host without fp16 has no scale to follow. It retries rarely, so back off quickly.
            self.passes.set_loss_scale(max(1.0, self.passes.get_loss_scale() / 8))
            raise FloatingPointError("the gradient is not finite")

    def _explain(self, error: Exception) -> str:
        first_line = str(error).partition("\n")[0]
        reason = f"{type(error).__name__}: {first_line:.200}"
        if reason != self._last_failure:
            say(f"warning: {reason}; the host does this work itself, and tries again later")
        self._last_failure = reason
        return reason

    def _count_step(self) -> None:
        self._steps += 1
        if time.monotonic() > self._told_s + _PROGRESS_EVERY_S:
            self._told_s = time.monotonic()
            say(f"{self.activity} for the host; steps so far: {self._steps:,}")


def work_for_host(
    session: WorkerSession,
    passes: Passes,
    make_worker: Callable[[Welcome, Channel], Worker],
    *,
    wants_weights: bool,
) -> Finish:
    """Serve one training of the host, reconnecting as often as necessary."""
    passes.mirror.poll()
    trained = passes.list_trained()
    frozen = {
        name_path(path): take_fingerprint(tensor)
        for path, tensor in passes.mirror.tensors.items()
        if path not in trained
    }
    constants = {name_path(path): value for path, value in list_constants(passes.mirror).items()}
    hello = Hello(
        passes.list_settings(), constants, list(passes.mirror.numbers), frozen, wants_weights
    )
    while True:
        with closing(Channel(session.connect())) as channel:
            try:
                welcome = channel.receive(Welcome)
                _require_same_training(session, welcome)
                channel.send(hello)
                say("joined the host's training; the host logs, evaluates and saves checkpoints")
                return make_worker(welcome, channel).serve()
            except OSError:
                say("the connection to the host is lost; reconnecting")


def _require_same_training(session: WorkerSession, welcome: Welcome) -> None:
    if welcome.version != __version__:
        raise VersionError(
            f"the host has psyche-p2p {welcome.version!r:.40}, and this machine {__version__}",
            "install the same version on both",
        )
    if session.host_instance not in (None, welcome.instance):
        session.restart()  # the new host does not know what its predecessor has changed here
    session.host_instance = welcome.instance
    if welcome.training != session.trainings:
        raise ConfigError(
            f"the host's script is in training run number {welcome.training}, and this worker "
            f"lacks the result of number {session.trainings}",
            "start workers during the script's first training run",
        )
