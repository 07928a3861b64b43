"""Gradients of a round's samples on one device, in portions that its memory suffices for."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import torch
from torch import Tensor

from psyche_p2p.config import RunConfig
from psyche_p2p.distill.loss import StudentLoss, compute_gate
from psyche_p2p.errors import ResourceError
from psyche_p2p.ids import Tier
from psyche_p2p.model.nn.custom import CustomModel
from psyche_p2p.model.nn.gradients import Precision, accumulate_gradients, best_precision
from psyche_p2p.model.nn.transformer import Transformer
from psyche_p2p.train.devices.memory import return_freed_memory
from psyche_p2p.train.devices.offload import GradientSums
from psyche_p2p.train.ipc.messages import Warned

Emit = Callable[[object], None]
_FIRST_PATIENCE = 32
"""Rounds until as many samples at once are tried again as there once was memory for."""


class GradientAccumulator:
    """Makes a model's gradients; `emit` takes warnings.

    They are computed in what suits the device, unless a precision is given, and are found in the
    parameters, or in `sums` where those take them from there. `pieces` of a portion are on their
    way at once, where several devices share the model.
    """

    def __init__(
        self,
        config: RunConfig,
        model: Transformer,
        tier: Tier,
        micro_batch: int,
        emit: Emit,
        precision: Precision | None = None,
        sums: GradientSums | None = None,
        pieces: int = 1,
    ) -> None:
        self.micro_batch = micro_batch
        self._once = 0
        """What it was before memory ran out; 0 if it never did."""
        self._patience, self._grows_from = _FIRST_PATIENCE, 0
        self._config = config
        self._model = model
        self._tier = tier
        self._precision = precision or best_precision(model)
        self._emit = emit
        self._sums = sums
        self._pieces = pieces

    def read(self) -> Mapping[str, Tensor]:
        """The gradients that were computed last, by parameter; they may be overwritten."""
        if self._sums is not None:
            return self._sums.tensors
        named = self._model.named_parameters()
        return {name: one.grad for name, one in named if one.grad is not None}

    def compute(
        self,
        round_index: int,
        tokens_bt: Tensor,
        loss: StudentLoss | None = None,
        *,
        predicted: int | None = None,
    ) -> float:
        """The samples' mean gradient, and their mean loss: cross-entropy unless one is given.

        If they are only a part of a batch, `predicted` is the number of the batch's predictions,
        over which the mean is taken. All is computed again if memory did not suffice.
        """
        if loss is not None and predicted is None:
            loss.see_batch(tokens_bt)
        config = self._config
        self._model.suffix_gate = compute_gate(config.distillation, config.model, round_index)
        if self._once and round_index >= self._grows_from:
            self.micro_batch, self._once = self._once, 0  # who else had the memory may be gone
        while (value := self._try(round_index, tokens_bt, loss, predicted)) is None:
            # what torch keeps is of no use to libraries that ask the card themselves
            return_freed_memory(self._model.output_weight.device)
        return value

    def _try(
        self, round_index: int, tokens_bt: Tensor, loss: StudentLoss | None, predicted: int | None
    ) -> float | None:
        """The same; None if memory did not suffice, and there is another way."""
        self._model.zero_grad(set_to_none=True)
        if self._sums is not None:
            self._sums.clear()
        try:
            return accumulate_gradients(
                self._model,
                tokens_bt,
                micro_batch=self.micro_batch,
                pieces=self._pieces,
                precision=self._precision,
                batch_loss=loss,
                predicted=predicted,
            )
        except (torch.OutOfMemoryError, RuntimeError) as error:
            self._shrink(error)
            self._grows_from = round_index + self._patience
            self._patience *= 2
            return None

    def _shrink(self, error: RuntimeError) -> None:
        """Halve the micro-batch after an out-of-memory error; any other error goes on upwards."""
        if not is_out_of_memory(error):
            raise error
        if self._pieces > 1:  # no gradient leaves its card before the last of them has passed
            self._pieces = 1
            self._emit(Warned("out of memory: now the devices take turns"))
            return
        if self.micro_batch == 1:
            device = self._model.output_weight.device
            raise ResourceError(
                f"not even one sample fits into the memory of {device}",
                f"use --tier {self._tier + 1}" if self._tier < self._model.config.max_tier else "",
            ) from error
        self._once = self._once or self.micro_batch
        self.micro_batch = (self.micro_batch + 1) // 2
        self._emit(Warned(f"out of memory: now {self.micro_batch} samples at once"))


def is_out_of_memory(error: RuntimeError) -> bool:
    """CUDA has an exception of its own for this; Metal, the CPU's allocator, and libraries like
    cuBLAS, which want some memory for each thread, only a sentence."""
    said = ("can't allocate memory", "out of memory", "_STATUS_ALLOC_FAILED")
    return isinstance(error, torch.OutOfMemoryError) or any(one in str(error) for one in said)


def compile_blocks(model: Transformer) -> None:
    """Have torch.compile make each decoder block's code when it first runs."""
    for block in [model.module] if isinstance(model, CustomModel) else model.model.layers:
        block.compile()
