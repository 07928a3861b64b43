"""Where a LoRA trainer holds the frozen base model, and the memory that this takes. Without torch.

The run names the quantization, because it changes every update. The placement changes none, so each
peer plans its own: what does not fit its device is *offloaded*, and read from a file in every pass.

Every plan leaves room for one sample in fp32, in which an audit confirms a difference.
"""

import math
from collections.abc import Iterator
from functools import lru_cache
from typing import NamedTuple

from psyche_p2p.config import (
    DataConfig,
    ModelConfig,
    OptimizerConfig,
    Quantization,
    RoundsConfig,
    RunConfig,
    RunSection,
)
from psyche_p2p.model.spec.lora import (
    NF4_BLOCK,
    BaseForm,
    BasePrecision,
    find_layer,
    is_token_table,
    name_head,
    without_adapter,
)
from psyche_p2p.model.spec.memory import (
    BF16_BYTES,
    CPU,
    FLOAT_BYTES,
    GPU_WEIGHTS_AT_ONCE,
    WEIGHTS_AT_ONCE,
    Device,
    count_working_bytes,
    estimate_host_bytes,
    estimate_logits_bytes,
    estimate_other_bytes,
    estimate_process_bytes,
    estimate_replay_bytes,
    estimate_sample_bytes,
    limit_cpu_micro_batch,
)
from psyche_p2p.model.spec.schema import count_parameters, list_frozen_matrices, parameter_shapes
from psyche_p2p.model.spec.tiers import UNIVERSAL

PLANNED_SHARE = 0.8
"""The fraction of a device's free memory that a plan uses if it has a choice. The rest is left for
fragmentation, and for errors of the estimate.
"""
_CONFIRMING_SHARE = 0.9
"""The same for an audit's confirmation, which is rare, and may fail without harm to training."""
BUS_BYTES_PER_S = 10e9
"""The assumed speed of a copy between a GPU and host memory that is not pinned."""
_PASSES = 3
"""The times that a micro-batch reads each weight: forward, recomputed, and backward."""
_OFFLOADED_TOKENS = 8192
"""The most tokens in a micro-batch of an offloaded model. A larger one would take the room of
resident layers, and a peer's share of a round seldom fills it.
"""
_SAVED_SHARE = 1 / 3
"""The fraction of the host's free memory that checkpointed inputs may take. The rest is for the
page cache, which holds the offloaded layers.
"""
_DEQUANTIZING_BYTES = 9
"""The temporaries per dequantized weight: its code, its index, its fp32 value, and that in bf16."""
_MATRIX_BYTES = {
    BasePrecision.FLOAT32: 4.0,
    BasePrecision.BFLOAT16: 2.0,
    BasePrecision.INT8: 1.0,
    BasePrecision.NF4: 0.5 + FLOAT_BYTES / NF4_BLOCK,
}


class Placement(NamedTuple):
    """A trainer's plan for its device."""

    form: BaseForm
    micro_batch: int


class _Sizes(NamedTuple):
    """The bytes of a base model in one precision."""

    layers: tuple[int, ...]
    """The matrices of each decoder layer."""
    head: int
    embeddings: int
    """The token tables that are only looked up; a tied one counts as the head."""
    rest: int
    """Norms, biases and routers, which are always resident and in float32."""
    largest_weights: int
    """The number of weights in the largest matrix that is multiplied by."""


def plan_placement(
    config: RunConfig,
    device: Device,
    free_bytes: int,
    host_bytes: int,
    precision: BasePrecision | None = None,
) -> Placement | None:
    """Return the fastest placement that fits, or None if none does.

    Args:
        free_bytes: The free memory of the device.
        host_bytes: The free memory of the host, which counts only beside a CUDA GPU.
        precision: The base's precision outside a run, in place of the run's quantization.
    """
    precisions = [precision] if precision else list_precisions(config.model, device)
    is_cpu = device.type == "cpu"
    ample_bytes = free_bytes if is_cpu else PLANNED_SHARE * free_bytes
    for recomputes in (False, True):
        for each in precisions:
            form = BaseForm(each, recomputes)
            if _count_spare_bytes(config, Placement(form, 1), device, ample_bytes, free_bytes) >= 0:
                return Placement(form, _fit_micro_batch(config, form, device, free_bytes))
        # A CPU reads a cached file as fast as its own memory, so it would rather offload than
        # recompute. A GPU would rather recompute.
        if is_cpu or recomputes:
            form = BaseForm(precisions[-1], recomputes, resident_layers=0)
            if found := _plan_offloading(config, form, device, free_bytes, host_bytes):
                return found
    if estimate_least_bytes(config, device, precision) <= free_bytes:  # the last resort takes all
        return Placement(find_least_form(config, device, precision), 1)
    return None


def list_precisions(model: ModelConfig, device: Device) -> list[BasePrecision]:
    """Return the precisions that hold the run's base exactly, the fastest first."""
    if model.lora.quantization is Quantization.NF4:
        return [BasePrecision.NF4]
    if device.type == "cpu":  # it computes in fp32, and so saves a cast in every pass
        return [BasePrecision.FLOAT32, BasePrecision.STORED]
    return [BasePrecision.STORED]


def find_least_form(
    config: RunConfig, device: Device, precision: BasePrecision | None = None
) -> BaseForm:
    """Return the form that needs the least of a device's memory."""
    precision = precision or list_precisions(config.model, device)[-1]
    has_own_memory = device.type == "cuda"
    return BaseForm(precision, recomputes=True, resident_layers=0, saves_on_host=has_own_memory)


def estimate_least_bytes(
    config: RunConfig, device: Device, precision: BasePrecision | None = None
) -> int:
    """Estimate the least free memory with which a device can train and audit."""
    return _estimate_confirming_bytes(config, find_least_form(config, device, precision), device)


def estimate_adapter_bytes(
    config: RunConfig, micro_batch: int, form: BaseForm, device: Device = CPU
) -> int:
    """Estimate a LoRA trainer's memory on its device, including the resident part of the base.

    Mapped files do not count: the kernel drops their pages when it needs the room.
    """
    model = config.model
    fixed = estimate_other_bytes(config, UNIVERSAL, device) + count_working_bytes(config)
    fixed += count_resident_bytes(model, form, device) + _estimate_slice_bytes(model, form, device)
    logits = estimate_logits_bytes(model, device)
    sample = estimate_sample_bytes(config, UNIVERSAL, device, recomputes=form.recomputes)
    if not (form.recomputes and device.type == "cuda"):
        return fixed + logits + micro_batch * sample
    # The logits are freed before a layer is recomputed. Only CUDA's allocator reuses their room.
    inputs = _count_input_bytes(config)
    kept = 0 if form.saves_on_host else inputs
    return fixed + micro_batch * kept + max(logits, micro_batch * (sample - inputs))


def estimate_ram_bytes(config: RunConfig, placement: Placement) -> int:
    """Estimate the host memory with which a trainer on a CUDA GPU never waits for the disk."""
    model = config.model
    own = estimate_process_bytes(model) + estimate_host_bytes(config)
    saved = placement.micro_batch * _count_saved_bytes(config, placement.form)
    cached = _count_streamed_bytes(model, placement.form)
    return own + estimate_replay_bytes(config) + saved + cached


def estimate_transfer_s(config: RunConfig, placement: Placement) -> float:
    """Estimate the seconds per sample in which a GPU waits for its bus; 0 without offloading."""
    weights = _PASSES * _count_streamed_bytes(config.model, placement.form) / placement.micro_batch
    there_and_back = 2 * _count_saved_bytes(config, placement.form)
    return (weights + there_and_back) / BUS_BYTES_PER_S


def count_resident_bytes(model: ModelConfig, form: BaseForm, device: Device = CPU) -> int:
    """Count the bytes of the base model that stay on the device."""
    sizes = _measure(model, form.precision)
    if form.resident_layers is None:
        return sizes.rest + sizes.head + sizes.embeddings + sum(sizes.layers)
    head = 0 if device.type == "cpu" else sizes.head  # a CPU multiplies straight from the file
    return sizes.rest + head + sum(sizes.layers[: form.resident_layers])


def count_quantized_bytes(model: ModelConfig) -> int:
    """Count the disk space of the run's quantized base model; 0 if it is not quantized."""
    if model.lora.quantization is Quantization.NONE:
        return 0
    return sum(_measure(model, BasePrecision.NF4).layers)


def _plan_offloading(
    config: RunConfig, emptiest: BaseForm, device: Device, free_bytes: int, host_bytes: int
) -> Placement | None:
    """Divide the device between layers and activations, so that the least data crosses the bus."""
    room_bytes = PLANNED_SHARE * free_bytes
    if device.type != "cuda":  # an audit's replica shares this memory
        room_bytes -= estimate_replay_bytes(config)
    layers = _measure(config.model, emptiest.precision).layers
    options = []
    for form, size in _list_options(config, emptiest, device, host_bytes):
        left_bytes = _count_spare_bytes(
            config, Placement(form, size), device, room_bytes, free_bytes
        )
        if left_bytes < 0:
            continue
        count = 0
        while count < len(layers) and layers[count] <= left_bytes:
            left_bytes -= layers[count]
            count += 1
        options.append(Placement(form._replace(resident_layers=count), size))
    if device.type == "cpu":  # it has no bus, and dequantizes once for each micro-batch
        return next(iter(options), None)
    return min(options, key=lambda option: estimate_transfer_s(config, option), default=None)


def _list_options(
    config: RunConfig, emptiest: BaseForm, device: Device, host_bytes: int
) -> Iterator[tuple[BaseForm, int]]:
    """Yield each micro-batch size, the largest first, with each place for checkpointed inputs."""
    most = max(1, _OFFLOADED_TOKENS // config.data.sequence_length)
    saving = emptiest._replace(saves_on_host=True)
    for size in _halve(min(most, _limit_micro_batch(config, device))):
        yield emptiest, size
        saved_bytes = size * _count_saved_bytes(config, saving)
        if device.type == "cuda" and saved_bytes <= _SAVED_SHARE * host_bytes:
            yield saving, size


def _fit_micro_batch(config: RunConfig, form: BaseForm, device: Device, free_bytes: int) -> int:
    """Return the largest micro-batch for a part of the memory that a resident model leaves."""
    loaded_bytes = count_resident_bytes(config.model, form, device)
    if device.type == "cuda":
        share = PLANNED_SHARE
    else:  # other programs, and an audit's replica, need the same memory
        share = 0.5
        loaded_bytes += estimate_process_bytes(config.model)
    room_bytes = loaded_bytes + share * (free_bytes - loaded_bytes)
    sizes = _halve(_limit_micro_batch(config, device))
    fitting = (n for n in sizes if estimate_adapter_bytes(config, n, form, device) <= room_bytes)
    return next(fitting, 1)


def _limit_micro_batch(config: RunConfig, device: Device) -> int:
    batch = config.rounds.global_batch_size
    return limit_cpu_micro_batch(config, UNIVERSAL, batch) if device.type == "cpu" else batch


def _halve(size: int) -> Iterator[int]:
    yield size
    while size > 1:
        size = (size + 1) // 2
        yield size


def _count_spare_bytes(
    config: RunConfig, placement: Placement, device: Device, room_bytes: float, free_bytes: int
) -> float:
    """Count what training leaves of `room_bytes`, or less if an audit needs it; may be negative."""
    form, micro_batch = placement
    training_bytes = estimate_adapter_bytes(config, micro_batch, form, device)
    confirming_bytes = _estimate_confirming_bytes(config, form, device)
    confirming_room_bytes = max(room_bytes, _CONFIRMING_SHARE * free_bytes)
    return min(room_bytes - training_bytes, confirming_room_bytes - confirming_bytes)


def _estimate_confirming_bytes(config: RunConfig, form: BaseForm, device: Device) -> int:
    """Estimate a pass in fp32. If it must, it shrinks to one sample and recomputes activations."""
    in_float32 = device._replace(is_bfloat16=False)
    return estimate_adapter_bytes(config, 1, form._replace(recomputes=True), in_float32)


def _count_streamed_bytes(model: ModelConfig, form: BaseForm) -> int:
    """Count the bytes of the offloaded layers."""
    if form.resident_layers is None:
        return 0
    return sum(_measure(model, form.precision).layers[form.resident_layers :])


def _count_saved_bytes(config: RunConfig, form: BaseForm) -> int:
    """Count the checkpointed inputs of one sample that wait on the host."""
    return _count_input_bytes(config) if form.saves_on_host else 0


def _count_input_bytes(config: RunConfig) -> int:
    """Count the layers' inputs for one sample, which are what activation checkpointing keeps."""
    model = config.model
    return config.data.sequence_length * model.hidden_size * model.num_layers * FLOAT_BYTES


def _estimate_slice_bytes(model: ModelConfig, form: BaseForm, device: Device) -> int:
    """Estimate the temporaries with which a slice of a frozen matrix is made ready for a matmul."""
    compute_bytes = BF16_BYTES if device.is_bfloat16 else FLOAT_BYTES
    if not form.offloads and _count_matrix_bytes(model, form.precision) == compute_bytes:
        return 0
    at_once = WEIGHTS_AT_ONCE if device.type == "cpu" else GPU_WEIGHTS_AT_ONCE
    return _DEQUANTIZING_BYTES * min(at_once, _measure(model, form.precision).largest_weights)


def _count_matrix_bytes(model: ModelConfig, precision: BasePrecision) -> float:
    """Count the bytes of one weight of a decoder layer."""
    if precision is not BasePrecision.STORED:
        return _MATRIX_BYTES[precision]
    # The plan precedes the download, so the dtype is told by the size of the pinned files. These
    # may hold a little more than the model, such as a vision tower.
    file_bytes = sum(int(line.split()[1]) for line in model.lora.files)
    is_float32 = file_bytes > 3 * count_parameters(without_adapter(model))
    return FLOAT_BYTES if is_float32 else BF16_BYTES


@lru_cache(maxsize=8)
def _measure(model: ModelConfig, precision: BasePrecision) -> _Sizes:
    is_quantized = precision in (BasePrecision.INT8, BasePrecision.NF4)
    table_bytes = _count_matrix_bytes(model, BasePrecision.STORED if is_quantized else precision)
    matrix_bytes = _count_matrix_bytes(model, precision)
    matrices = list_frozen_matrices(model)
    layers = [0] * model.num_layers
    head = embeddings = rest = 0
    largest = model.vocab_size * model.hidden_size
    for name, shape in parameter_shapes(without_adapter(model)).items():
        count = math.prod(shape)
        if name in matrices:
            layers[find_layer(name)] += math.ceil(count * matrix_bytes)
            largest = max(largest, math.prod(shape[-2:]))
        elif name == name_head(model):
            head = round(count * table_bytes)
        elif is_token_table(name):
            embeddings += round(count * table_bytes)
        else:
            rest += count * FLOAT_BYTES
    return _Sizes(tuple(layers), head, embeddings, rest, largest)


def imagine_run(model: ModelConfig, sequence_length: int) -> RunConfig:
    """Return a run of a LoRA model with rounds of one sample, to plan memory outside a real run."""
    return RunConfig(
        run=RunSection(name="run", total_tokens=1),
        model=model,
        rounds=RoundsConfig(global_batch_size=1),
        data=DataConfig(sequence_length=min(sequence_length, model.max_seq_len)),
        optimizer=OptimizerConfig(name="adamw"),
    )
