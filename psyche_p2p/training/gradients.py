"""Gradient accumulation on one device, with a micro-batch size that adapts to its memory."""

import math
import time
from collections import defaultdict
from collections.abc import Callable, Mapping

import torch
from torch import Tensor

from psyche_p2p.common.errors import LossDiverged, PsycheError, ResourceError
from psyche_p2p.config import RunConfig
from psyche_p2p.model.nn.feed_forward import compute_gate
from psyche_p2p.model.nn.layer_modes import run_layers
from psyche_p2p.model.nn.precision import Precision, best_precision
from psyche_p2p.model.nn.transformer import Transformer
from psyche_p2p.objectives.gradients import accumulate_gradients
from psyche_p2p.objectives.objective import LOSS, Batch
from psyche_p2p.training.devices.health import describe_error
from psyche_p2p.training.devices.memory import (
    advise_on_memory,
    is_out_of_memory,
    return_freed_memory,
)
from psyche_p2p.training.ipc.messages import Warned

Emit = Callable[[object], None]
_FIRST_BACKOFF_ROUNDS = 32
"""The number of rounds after the first out-of-memory error until the original micro-batch size is
tried again. It doubles with each further shortage.
"""


class GradientAccumulator:
    """A gradient accumulator that survives a lack of memory and a failure of torch.compile.

    `emit` receives warnings. `precision` defaults to the best for the device. `pause` is called
    after each micro-batch with its size, and may block.
    """

    def __init__(
        self,
        config: RunConfig,
        model: Transformer,
        micro_batch: int,
        emit: Emit,
        precision: Precision | None = None,
        *,
        compiles: bool = False,
        pause: Callable[[int], None] = lambda _: None,
    ) -> None:
        self.micro_batch = micro_batch
        self._full_micro_batch: int | None = None
        """The micro-batch size before memory ran out; None if it has not."""
        self._recomputes = False
        """True while even one sample fits only with activation checkpointing."""
        self._backoff_rounds = _FIRST_BACKOFF_ROUNDS
        self._grows_from = 0
        """The round from which the full micro-batch size is tried again."""
        self._config = config
        self._model = model
        self._parameters = dict(model.named_parameters())
        """Listed once: walking the modules takes milliseconds, which a GPU's step would wait."""
        self.precision = precision or best_precision(model)
        self.compiles = compiles
        self._emit = emit
        self._pause = pause
        self.seconds = 0.0
        """The total time spent in `compute`. `RolloutBatchMaker` adds its sampling time to it."""
        self.terms = defaultdict[str, float](float)
        """For each term of the objective, the sum over batches of its mean times `Batch.count`."""

    def read(self) -> Mapping[str, Tensor]:
        """Return the last gradients by parameter name; the caller may overwrite them."""
        named = self._parameters.items()
        return {name: parameter.grad for name, parameter in named if parameter.grad is not None}

    def compute(self, round_index: int, batch: Batch) -> float:
        """Compute a batch's gradient, and return its loss.

        Raises:
            LossDiverged: The loss is not finite.
            ResourceError: Not even one sample fits.
        """
        wait_for_device(batch.tokens_bt.device)  # or the last optimizer step would be timed too
        began = time.perf_counter()
        self._model.suffix_gate = compute_gate(self._config, round_index)
        terms = self.fit_memory(round_index, lambda: self._accumulate(batch))
        if not math.isfinite(value := terms[LOSS]):
            cause = f"the loss in round {round_index} is {value}"
            raise LossDiverged(cause, "lower the learning rate")
        count = batch.count()
        for name, term in terms.items():
            self.terms[name] += term * count
        self.seconds += time.perf_counter() - began
        return value

    def warm_up(self, batch: Batch) -> None:
        """Compile the graphs for a batch's shapes; `compute` makes none. Raises ResourceError."""
        self._model.suffix_gate = None  # only the rounds without a gate are compiled
        self.fit_memory(0, lambda: self._accumulate(batch, is_warm_up=True))

    def fit_memory[ResultT](self, round_index: int, attempt: Callable[[], ResultT]) -> ResultT:
        """Repeat an attempt that runs out of memory, each time with a smaller `micro_batch`."""
        if round_index >= self._grows_from:  # memory may be free again
            self._grow()
        has_shrunk = False
        device = self._model.output_weight.device
        while True:
            try:
                result = attempt()
                break
            except RuntimeError as error:
                if not is_out_of_memory(error):
                    raise
            # Outside the handler: its traceback holds the failed attempt's tensors.
            self._model.zero_grad(set_to_none=True)
            return_freed_memory(device)  # libraries that allocate by themselves have no cache
            self._shrink()
            has_shrunk = True
        if has_shrunk:
            self._grows_from = round_index + self._backoff_rounds
            self._backoff_rounds *= 2
        return result

    def stop_compiling(self, cause: str) -> None:
        """Run eagerly from now on, and say why."""
        self.compiles = False
        remedy = "training without it, which is slower; --no-compile skips the attempt"
        self._emit(Warned(f"torch.compile failed ({cause}): {remedy}"))

    def _accumulate(self, batch: Batch, *, is_warm_up: bool = False) -> dict[str, float]:
        for parameter in self._parameters.values():
            parameter.grad = None
        try:
            with run_layers(
                self._model,
                compiles=self.compiles,
                recomputes=self._recomputes,
                is_warm_up=is_warm_up,
            ):
                terms = accumulate_gradients(
                    self._model,
                    batch,
                    micro_batch=self.micro_batch,
                    precision=self.precision,
                    pause=self._pause,
                )
            if not self.compiles or math.isfinite(terms[LOSS]):
                return terms
            self.stop_compiling(f"its loss is {terms[LOSS]}")
        except Exception as error:  # a compiler raises any type; a bug of ours will come again
            if not self.compiles or isinstance(error, PsycheError) or is_out_of_memory(error):
                raise
            self.stop_compiling(describe_error(error))
        return self._accumulate(batch)  # only once more: it is eager now

    def _shrink(self) -> None:
        """Halve the micro-batch, or else checkpoint activations, or else raise ResourceError."""
        self._full_micro_batch = self._full_micro_batch or self.micro_batch
        if self.micro_batch > 1:
            self.micro_batch = (self.micro_batch + 1) // 2
            self._emit(Warned(f"out of memory; micro-batch size reduced to {self.micro_batch}"))
        elif not self._recomputes:
            self._recomputes = True
            self._emit(Warned("out of memory; trying activation checkpointing"))
        else:
            self._grow()  # it did not help, and must not slow the rounds after the shortage
            cause = f"not even one sample fits into {self._model.output_weight.device}"
            raise ResourceError(cause, advise_on_memory(self._config, self._model.held_tier))

    def _grow(self) -> None:
        """Undo every `_shrink`: restore the micro-batch size, and stop checkpointing."""
        self.micro_batch = self._full_micro_batch or self.micro_batch
        self._full_micro_batch = None
        self._recomputes = False


def wait_for_device(device: torch.device) -> None:
    """Block until queued GPU kernels have run, so that a timer includes them."""
    if device.type != "cpu":
        torch.zeros((), device=device).item()
