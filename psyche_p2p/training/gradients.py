"""Gradient accumulation on one device, with a micro-batch size that adapts to its memory."""

import math
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial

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
from psyche_p2p.training.arithmetic import use_kernels
from psyche_p2p.training.devices.health import compute_fingerprint, describe_error
from psyche_p2p.training.devices.memory import (
    advise_on_memory,
    is_out_of_memory,
    return_freed_memory,
)
from psyche_p2p.training.devices.select import describe_environment
from psyche_p2p.training.ipc.messages import Warned
from psyche_p2p.wire.messages import Arithmetic

type FindEnd = Callable[[int], int] | None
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
        self.graphs = ""
        """What the compiled graphs were made for."""
        self.environment = describe_environment(model.output_weight.device)
        self.is_repeatable = False
        """True to claim that results repeat, for which a GPU uses its deterministic kernels."""
        self.changes = 0
        """The number of times that a lack of memory or the compiler has changed the arithmetic."""
        self._emit = emit
        self._pause = pause
        self.seconds = 0.0
        """The total time spent in `compute`. `RolloutBatchMaker` adds its sampling time to it."""
        self.terms = defaultdict[str, float](float)
        """For each term of the objective, the sum over batches of its mean times `Batch.count`."""

    def describe(self, *, samples: int | None = None, changes: int | None = None) -> Arithmetic:
        """Return the arithmetic of batches of up to `samples`, since there were so many `changes`.

        It claims no repeatability if there has been another change.
        """
        device = self._model.output_weight.device
        # No graph was made for checkpointing that a lack of memory has added.
        is_steady = changes in (None, self.changes) and not (self.compiles and self._recomputes)
        return Arithmetic(
            environment=self.environment,
            fingerprint=compute_fingerprint(device),
            is_bfloat16=self.precision is Precision.BFLOAT16,
            micro_batch=min(self.micro_batch, samples or self.micro_batch),
            threads=torch.get_num_threads() if device.type == "cpu" else 0,
            graphs=self.graphs if self.compiles else "",
            is_repeatable=self.is_repeatable and is_steady,
        )

    def read(self) -> Mapping[str, Tensor]:
        """Return the last gradients by parameter name; the caller may overwrite them."""
        named = self._parameters.items()
        return {name: parameter.grad for name, parameter in named if parameter.grad is not None}

    def compute(self, round_index: int, batch: Batch, find_end: FindEnd = None) -> float:
        """Compute a batch's gradient, and return its loss. `accumulate_gradients` has `find_end`.

        Raises:
            LossDiverged: The loss is not finite.
            ResourceError: Not even one sample fits.
        """
        wait_for_device(batch.tokens_bt.device)  # or the last optimizer step would be timed too
        began = time.perf_counter()
        self._model.suffix_gate = compute_gate(self._config, round_index)
        terms = self.fit_memory(round_index, lambda: self._accumulate(batch, find_end))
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
        self.changes += 1
        remedy = "training without it, which is slower; --no-compile skips the attempt"
        self._emit(Warned(f"torch.compile failed ({cause}): {remedy}"))

    def _accumulate(
        self, batch: Batch, find_end: FindEnd = None, *, is_warm_up: bool = False
    ) -> dict[str, float]:
        for parameter in self._parameters.values():
            parameter.grad = None
        try:
            terms = accumulate_gradients(
                self._model,
                batch,
                micro_batch=self.micro_batch,
                precision=self.precision,
                pause=self._pause,
                context=partial(self._use_modes, is_warm_up=is_warm_up),
                find_end=find_end,
            )
            if not self.compiles or math.isfinite(terms[LOSS]):
                return terms
            self.stop_compiling(f"its loss is {terms[LOSS]}")
        except Exception as error:  # a compiler raises any type; a bug of ours will come again
            if not self.compiles or isinstance(error, PsycheError) or is_out_of_memory(error):
                raise
            self.stop_compiling(describe_error(error))
        return self._accumulate(batch, find_end)  # only once more: it is eager now

    @contextmanager
    def _use_modes(self, *, is_warm_up: bool) -> Iterator[None]:
        """Choose the kernels for one micro-batch. Between two, other work may use the model."""
        model = self._model
        compiles = self.compiles
        is_deterministic = self.is_repeatable or model.output_weight.is_cpu
        with (
            use_kernels(is_deterministic=is_deterministic, compiles=compiles),
            run_layers(
                model, compiles=compiles, recomputes=self._recomputes, is_warm_up=is_warm_up
            ),
        ):
            yield

    def _shrink(self) -> None:
        """Halve the micro-batch, or else checkpoint activations, or else raise ResourceError."""
        self._full_micro_batch = self._full_micro_batch or self.micro_batch
        self.changes += 1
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
        if self._full_micro_batch is None:
            return
        self.micro_batch = self._full_micro_batch
        self._full_micro_batch = None
        self._recomputes = False
        self.changes += 1


def open_accumulator(
    config: RunConfig,
    model: Transformer,
    arithmetic: Arithmetic,
    pause: Callable[[int], None] = lambda _: None,
) -> GradientAccumulator:
    """Return an accumulator with an arithmetic's settings, which emits no warnings."""
    precision = Precision.of(arithmetic)
    compiles = bool(arithmetic.graphs)
    gradients = GradientAccumulator(
        config,
        model,
        arithmetic.micro_batch,
        lambda _: None,
        precision,
        compiles=compiles,
        pause=pause,
    )
    gradients.is_repeatable = arithmetic.is_repeatable
    return gradients


def wait_for_device(device: torch.device) -> None:
    """Block until queued GPU kernels have run, so that a timer includes them."""
    if device.type != "cpu":
        torch.zeros((), device=device).item()
