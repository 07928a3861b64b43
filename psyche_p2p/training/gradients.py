"""Gradient accumulation on one device, with a micro-batch size that adapts to its memory."""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Callable, Mapping

import torch
from torch import Tensor

from psyche_p2p.config import RunConfig
from psyche_p2p.errors import LossDiverged, ResourceError
from psyche_p2p.model.nn.feed_forward import compute_gate
from psyche_p2p.model.nn.precision import Precision, best_precision
from psyche_p2p.model.nn.transformer import Transformer
from psyche_p2p.objectives.gradients import accumulate_gradients
from psyche_p2p.objectives.objective import LOSS, Batch
from psyche_p2p.training.devices.memory import return_freed_memory
from psyche_p2p.training.devices.offload import GradientSums
from psyche_p2p.training.ipc.messages import Warned

Emit = Callable[[object], None]
_FIRST_BACKOFF_ROUNDS = 32
"""Rounds after an out-of-memory error until the original micro-batch size is tried again."""


class GradientAccumulator:
    """A gradient accumulator that recovers from out-of-memory errors; `emit` receives warnings.

    `precision` defaults to the best for the device. Gradients end up in the parameters, or in
    `sums` with offload. `pause` is called after each micro-batch, and may block.
    """

    def __init__(
        self,
        config: RunConfig,
        model: Transformer,
        micro_batch: int,
        emit: Emit,
        precision: Precision | None = None,
        sums: GradientSums | None = None,
        *,
        pause: Callable[[], None] = lambda: None,
    ) -> None:
        self.micro_batch = micro_batch
        self._full_micro_batch = 0
        """The micro-batch size before memory ran out; 0 if it has not been reduced."""
        self._backoff_rounds, self._grows_from = _FIRST_BACKOFF_ROUNDS, 0
        self._config = config
        self._model = model
        self.precision = precision or best_precision(model)
        self._emit = emit
        self._sums = sums
        self._pause = pause
        self.seconds = 0.0
        """The time in `compute` so far."""
        self.terms = defaultdict[str, float](float)
        """The sums of the objective's terms, each times its batch's count."""

    def read(self) -> Mapping[str, Tensor]:
        """Return the last gradients by parameter name; the caller may overwrite them."""
        if self._sums is not None:
            return self._sums.tensors
        named = self._model.named_parameters()
        return {name: parameter.grad for name, parameter in named if parameter.grad is not None}

    def compute(self, round_index: int, batch: Batch) -> float:
        """Compute a batch's gradient, and return its loss.

        After an out-of-memory error the samples are recomputed. Raises LossDiverged for a loss that
        is not finite.
        """
        wait_for_device(batch.tokens_bt.device)  # or the last optimizer step would be timed too
        began = time.perf_counter()
        self._model.suffix_gate = compute_gate(self._config, round_index)
        if self._full_micro_batch and round_index >= self._grows_from:  # memory may be free again
            self.micro_batch, self._full_micro_batch = self._full_micro_batch, 0
        while (terms := self._try(round_index, batch)) is None:
            # libraries that allocate on the GPU themselves cannot use torch's cache
            return_freed_memory(self._model.output_weight.device)
        if not math.isfinite(value := terms[LOSS]):
            cause = f"the loss in round {round_index} is {value}"
            raise LossDiverged(cause, "lower the learning rate")
        count = batch.count()
        for name, term in terms.items():
            self.terms[name] += term * count
        self.seconds += time.perf_counter() - began
        return value

    def _try(self, round_index: int, batch: Batch) -> dict[str, float] | None:
        """Accumulate once; return None after an out-of-memory error that a retry may avoid."""
        self._model.zero_grad(set_to_none=True)
        if self._sums is not None:
            self._sums.clear()
        try:
            return accumulate_gradients(
                self._model,
                batch,
                micro_batch=self.micro_batch,
                precision=self.precision,
                pause=self._pause,
            )
        except (torch.OutOfMemoryError, RuntimeError) as error:
            self._shrink(error)
            self._grows_from = round_index + self._backoff_rounds
            self._backoff_rounds *= 2
            return None

    def _shrink(self, error: RuntimeError) -> None:
        """Halve the micro-batch after running out of memory; else raise."""
        if not is_out_of_memory(error):
            raise error
        if self.micro_batch == 1:
            device, tier = self._model.output_weight.device, self._model.held_tier
            raise ResourceError(
                f"not even one sample fits into the memory of {device}",
                f"use --tier {tier + 1}" if tier < self._model.config.max_tier else "",
            ) from error
        self._full_micro_batch = self._full_micro_batch or self.micro_batch
        self.micro_batch = (self.micro_batch + 1) // 2
        self._emit(Warned(f"out of memory; micro-batch size reduced to {self.micro_batch}"))


def wait_for_device(device: torch.device) -> None:
    """Block until queued GPU kernels have run, so that a timer includes them."""
    if device.type != "cpu":
        torch.zeros((), device=device).item()


def is_out_of_memory(error: RuntimeError) -> bool:
    """Return whether an error means out of memory.

    Only CUDA has an exception type for it. Metal, the CPU allocator and libraries such as cuBLAS,
    which allocate per thread, are recognized by their message.
    """
    markers = ("can't allocate memory", "out of memory", "_STATUS_ALLOC_FAILED")
    return isinstance(error, torch.OutOfMemoryError) or any(
        marker in str(error) for marker in markers
    )


def compile_blocks(model: Transformer) -> None:
    """Apply torch.compile to each decoder layer; compilation happens on the first call."""
    for layer in model.model.layers:
        layer.compile()
