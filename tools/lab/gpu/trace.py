"""Rounds of full-sized models on a simulated GPU without values."""

import math
from collections.abc import Mapping
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor

from lab.gpu.meter import Meter
from lab.trainer.audited_run import make_config, make_setup
from lab.trainer.commands import make_train
from psyche_p2p.common.ids import Helper
from psyche_p2p.config import LoRAConfig, ModelConfig, RunConfig
from psyche_p2p.config.load import with_changes
from psyche_p2p.coordinator.state.schedule import learning_rate_to_bits
from psyche_p2p.model.nn import quantized
from psyche_p2p.model.nn.hf_config import check_config
from psyche_p2p.model.nn.lora import MappedWeights, adapted_model
from psyche_p2p.model.nn.precision import Precision
from psyche_p2p.model.nn.quantized import Matrix
from psyche_p2p.model.nn.transformer import Transformer, unfilled_model
from psyche_p2p.model.spec.lora import (
    NF4_BLOCK,
    BaseForm,
    BasePrecision,
    Shape,
    is_token_table,
    without_adapter,
)
from psyche_p2p.model.spec.schema import list_frozen_matrices, parameter_shapes
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.objectives.objective import Batch
from psyche_p2p.optim.aggregation import list_stripes
from psyche_p2p.optim.replica import Replica
from psyche_p2p.optim.working import HelperCopy, WorkingCopy
from psyche_p2p.runs.creation.lora_defaults import choose_quantization, with_quantization
from psyche_p2p.training import lora_base, step
from psyche_p2p.training import state as states
from psyche_p2p.training.batches import BatchMaker
from psyche_p2p.training.devices import memory
from psyche_p2p.training.gradients import FindEnd, GradientAccumulator
from psyche_p2p.training.quantizing import quantize_update

_SIZES = ("hidden_size", "intermediate_size", "num_hidden_layers", "num_attention_heads")
_LLAMA3: dict[str, Any] = {
    "vocab_size": 128_256,
    "num_key_value_heads": 8,
    "rope_parameters": {"rope_type": "llama3", "rope_theta": 5e5, "factor": 8.0}
    | {"low_freq_factor": 1.0, "high_freq_factor": 4.0, "original_max_position_embeddings": 8192},
}
_QWEN3 = {"model_type": "qwen3", "vocab_size": 151_936, "num_key_value_heads": 8, "head_dim": 128}
_MODELS: dict[str, tuple[tuple[int, ...], dict[str, Any]]] = {
    "135M": ((576, 1536, 30, 9), {"vocab_size": 49_152, "num_key_value_heads": 3}),
    "1B": ((2048, 8192, 16, 32), _LLAMA3),
    "8B": ((4096, 14_336, 32, 32), _LLAMA3 | {"tie_word_embeddings": False}),
    "32B": ((5120, 25_600, 64, 64), _QWEN3 | {"tie_word_embeddings": False}),
    "70B": ((8192, 28_672, 80, 64), _LLAMA3 | {"tie_word_embeddings": False}),
}
"""SmolLM2, Llama 3.2, Llama 3.1 and Qwen3."""
_LENGTH, _BATCH, _BITS = 1024, 16, 4
_RATE_BITS = learning_rate_to_bits(1e-4)


def make_run(name: str, optimizer: str, rank: int = 0, **sizes: int) -> RunConfig:
    """Return a run of a published model's shape, with samples of 1,024 tokens."""
    values = {"model_type": "llama", "tie_word_embeddings": True, "max_position_embeddings": 131072}
    values |= dict(zip(_SIZES, _MODELS[name][0], strict=True)) | _MODELS[name][1] | sizes
    model = check_config(values, Path("no tokenizer")).model
    adapters = LoRAConfig(rank=rank, files=(f"config.json 1 {'0' * 64}",) if rank else ())
    model = model.model_copy(update={"lora": adapters, "max_tier": 0})
    config = make_config(optimizer).model_copy(update={"model": model})
    batch = {"rounds.global_batch_size": _BATCH}
    config = with_changes(config, batch | {"data.sequence_length": _LENGTH})
    return with_quantization(config, choose_quantization(config)) if rank else config


def open_traced(
    config: RunConfig, folder: Path, host_bytes: int = 64 * 10**9, helper: Helper | None = None
) -> states.TrainingState:
    """Open a trainer by its own memory plan, without reading or drawing any weight.

    `host_bytes` is the free memory of the imagined host.
    """
    replaced = (
        (states, "require_sound_device", lambda *_: None),
        (states, "require_host_memory", lambda *_, **__: None),
        (states, "_load_model", lambda *_: unfilled_model(config.model, UNIVERSAL)),
        (
            states,
            "make_replica",
            lambda *_: Replica(
                config.optimizer,
                config.model,
                UNIVERSAL,
                sequence_length=config.data.sequence_length,
            ),
        ),
        (memory, "_available_host_memory", lambda: host_bytes),
        (lora_base, "_find_base", lambda *_: SimpleNamespace(stamps=(), folder=None)),
        (lora_base, "_require_declared_model", lambda *_: None),
        (lora_base, "initial_state", lambda model, _: _make_unfilled(parameter_shapes(model))),
        (lora_base, "load_on_base", _load_without_values),
    )
    with ExitStack() as stack:
        for module, name, value in replaced:
            stack.enter_context(patch.object(module, name, value))
        given = {"device": "cuda", "micro_batch": 0, "helper": helper}
        return states.open_training_state(make_setup(folder, config, 0, **given))


def _make_unfilled(shapes: Mapping[str, Shape]) -> dict[str, Tensor]:
    return {name: torch.empty(shape) for name, shape in shapes.items()}


def _load_without_values(
    model: ModelConfig,
    adapters: Mapping[str, Tensor],
    _base: object,
    form: BaseForm,
    device: torch.device,
    _folder: object,
) -> tuple[Transformer, None]:
    """Stand in for `load_on_base`. Like a mapped file, an unwritten tensor takes no memory."""
    shapes = parameter_shapes(without_adapter(model))

    def read(name: str) -> Tensor:
        return torch.empty(shapes[name], dtype=torch.bfloat16)

    def map_matrix(name: str) -> Matrix:
        if form.precision is not BasePrecision.NF4:
            return Matrix((read(name),), None, shapes[name])
        groups = math.prod(shapes[name]) // NF4_BLOCK
        codes = torch.empty(groups, NF4_BLOCK // 2, dtype=torch.uint8)
        return Matrix((codes,), torch.empty(groups, 1), shapes[name])

    matrices = {name: [map_matrix(name)] for name in list_frozen_matrices(model)}
    tables = {
        name: read(name)
        for name in shapes
        if is_token_table(name) and form.is_offloaded(model, name)
    }
    mapped = MappedWeights(matrices, tables)
    return adapted_model(model, adapters, read, form, device, mapped), None


def _count_nf4_kernels(meter: Meter) -> AbstractContextManager[object]:
    """Return the context in which an NF4 base can run without values."""
    return patch.object(quantized, "choose_nf4_backend", lambda *_: partial(_dequantize_nf4, meter))


def _dequantize_nf4(meter: Meter, codes: Tensor, scales: Tensor, dtype: torch.dtype) -> Tensor:
    """Take the time of bitsandbytes' one kernel, and the memory of our own several.

    Without values bitsandbytes cannot be probed. Both choices make the figures worse.
    """
    indices = codes.new_empty(codes.shape, dtype=torch.int32)
    exact = codes.new_empty((len(codes), NF4_BLOCK), dtype=torch.float32)
    del indices
    values = exact if dtype == torch.float32 else exact.new_empty(exact.shape, dtype=dtype)
    meter.launch(codes.nbytes + scales.nbytes + values.nbytes)
    return values


@dataclass(frozen=True, slots=True)
class Traced:
    """The GPU's part of a round, from loading its weights to the arrival of its integers."""

    seconds: float
    passes_s: float
    """The kernels of the forward and backward passes."""
    peak_bytes: int


def trace_round(
    state: states.TrainingState,
    meter: Meter,
    samples: int,
    steps: int = 1,
    precision: Precision | None = None,
) -> Traced:
    """Trace the training step on so many samples for each local step, by default in bf16."""
    passes_s = 0.0

    class Timed(GradientAccumulator):
        def compute(self, round_index: int, batch: Batch, find_end: FindEnd = None) -> float:
            nonlocal passes_s
            began_s, loss = meter.busy_s, super().compute(round_index, batch, find_end)
            passes_s += meter.busy_s - began_s
            return loss

    def refuse(warning: object) -> None:
        raise AssertionError(f"the plan does not fit: {warning}")

    gradients = Timed(state.config, state.model, state.micro_batch, refuse, precision)
    command = make_train(0, 0, samples * steps, _RATE_BITS, local_steps=steps)
    state.working.release()
    meter.reset_peak()
    began_s = meter.host_s
    make_batch = partial(BatchMaker(state, gradients).make, command)
    # A helper would widen its update in the host's real memory, and quantize it there.
    with _count_nf4_kernels(meter), patch.object(HelperCopy, "complete", WorkingCopy.complete):
        _, update = step.compute_update(state, command, gradients, make_batch)
    update = step.clip(state, update, steps)
    if state.helper is None:
        quantize_update(update, list_stripes(state.config.model), UNIVERSAL, _BITS, math.inf)
    return Traced(meter.host_s - began_s, passes_s, meter.peak_bytes)
