"""Estimates of a trainer's memory, without torch, so that a peer can state them before it joins.

Buffers are counted exactly. Activations are estimated from what a decoder layer saves for its
backward pass. `tools/bench plan` holds the sum against the peak of a real peer on a CPU, and
`tools/bench gpu memory` against that of a simulated GPU.

A higher tier is a smaller model. `recomputes` means activation checkpointing.
"""

import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from psyche_p2p.common.ids import Helper, Tier
from psyche_p2p.config import ModelConfig, RunConfig
from psyche_p2p.model.spec.lora import (
    INSIDE_BLOCKS,
    is_token_table,
    without_adapter,
)
from psyche_p2p.model.spec.schema import count_parameters, parameter_shapes
from psyche_p2p.model.spec.tiers import UNIVERSAL, helper_width, matformer_prefix_dim, tier_width

FLOAT32_PARAMETERS = 4_000_000
"""Models with fewer parameters are computed in float32 on every device."""
POSITIONS_AT_ONCE = 128
"""The token positions per chunk of logits on a CPU. At a vocabulary of 32,000 this is faster than
256 to 1024, since the logits stay in the cache.
"""
GPU_POSITIONS_AT_ONCE = 1024
"""The token positions per chunk of logits on a GPU. Chunks are larger there, since each one reads
and writes the LM head's whole gradient.
"""
WEIGHTS_AT_ONCE = 1 << 21
"""The most weights of a frozen matrix that a CPU dequantizes at a time. They stay in its cache."""
GPU_WEIGHTS_AT_ONCE = 1 << 26
"""The same on a GPU, where it only bounds the memory. An 8B model's layers need no slicing."""
CPU_ACTIVATION_BYTES = 256 << 20
"""The bytes of activations that a micro-batch on a CPU may fill; a larger one is no faster."""
CPU_TOKENS = 512
"""The tokens that a micro-batch on a CPU may have even if they exceed `CPU_ACTIVATION_BYTES`. With
fewer, the CPU would read the weights too often.
"""
FLOAT_BYTES = 4
BF16_BYTES = 2
_STATE_BYTES = {"float32": 4, "float16": 2}
_SMALL_TENSOR = 1 << 17
"""The most parameters of a matrix that is not worth the savings of `is_large_matrix`."""
_SECTIONS = 8
_MIN_SECTION = 1 << 23
"""An audit rebuilds an eighth of a model at a time, or this many parameters if that is more."""
_TABLE_COPIES = 1.5
"""The temporaries of Muon's step on a token table, in fp32 copies of the table. There are three in
bf16: an iteration's input, its product, and the scaled result.
"""
_GRAM_COPIES = 6
"""The temporaries of that step that have the size of the table's Gram matrix: the matrix itself,
its square, the factors and their product.
"""
_FSDP_COPIES = 2
"""The further copies of its share of the model that a rank holds: FSDP's weights and gradients."""
_UPDATE_BYTES = 2
"""The bytes per parameter of this trainer's quantized updates that are not applied yet."""
_TORCH_BYTES = 540 << 20
"""The memory of torch's CUDA build, which pip installs on Linux, without a GPU's driver."""
_TRANSFORMERS_BYTES = 130 << 20
_PRETRAINED_BYTES = 110 << 20
"""The further memory of the libraries in a run with a pretrained model."""
_CUDA_BYTES = 128 << 20  # workspaces of libraries, and the temporaries of quantizing
_VOCABULARY_BYTES = 1 << 10
"""The bytes that a tokenizer takes per token of its vocabulary."""
_PLAIN_PARAMETERS = 20_000_000
"""The parameter count below which a model trained from scratch needs no transformers."""
_HEAP_SLACK = 1.3
"""The measured factor on a CPU's activations for the holes that temporaries leave in the C heap."""
_LORA_HEAP_SLACK = 1.45
"""What replaces `_HEAP_SLACK` in a LoRA run, whose layers have more temporaries."""
_EXPERT_COPIES = 3
"""The vectors of the hidden size that are kept per token and selected expert: inputs and outputs.
"""
# The activations that autograd keeps per token and layer, counted in vectors of one width: the
# hidden size (for each norm), the width of the queries, and the width of the FFN.
_NORM_COPIES = 3
_HEAD_NORM_COPIES = 2  # of queries and keys; RoPE does not keep a norm's output
_QUERY_COPIES = 6
_FFN_COPIES = 4
_PROBE_MARGIN = 1.05
"""For what the probe of activations does not count: adapters, masks and indices."""
_RECURRENT_CHUNK = 64
"""The tokens per chunk of a Gated DeltaNet, which pads a sample to whole chunks."""
_FIRST_LAYER = "model.layers.0."


class Device(NamedTuple):
    """The kind of a device, as in `torch.device`, and its precision for a model."""

    type: str
    is_bfloat16: bool = False
    """False for any CPU, whose heap takes more than bf16 would save."""


CPU = Device("cpu")


def count_state_bytes(config: RunConfig, tier: Tier = UNIVERSAL) -> int:
    """Count the replicated state, which a snapshot holds: weights and optimizer moments."""
    return (1 + config.optimizer.traits.moments) * count_weight_bytes(config, tier)


def count_weight_bytes(config: RunConfig, tier: Tier = UNIVERSAL) -> int:
    """Count one copy of the replicated weights, such as a checkpoint."""
    return count_parameters(config.model, tier) * _STATE_BYTES[config.optimizer.state_dtype]


def is_large_matrix(name: str, shape: Sequence[int]) -> bool:
    """Return whether local steps save memory on a tensor, as `optim/working.py` describes.

    A vector's values are near 1, so a difference of them would round small steps away. Adapters
    are a small part of any model.
    """
    return len(shape) > 1 and math.prod(shape) > _SMALL_TENSOR and ".lora_" not in name


def count_frozen(model: ModelConfig, helper: Helper | None) -> int:
    """Count the weights that a helper holds in bf16, without gradients or optimizer state."""
    trained = _list_trained(model, UNIVERSAL, helper)
    return count_parameters(model) - sum(math.prod(shape) for _, shape in trained)


def _list_trained(
    model: ModelConfig, tier: Tier, helper: Helper | None
) -> Iterator[tuple[str, Sequence[int]]]:
    """Yield the name and the shape of each parameter on a trainer's device."""
    for name, shape in parameter_shapes(model, tier).items():
        sizes = list(shape)
        if helper is not None and (dimension := matformer_prefix_dim(name)) is not None:
            sizes[dimension] = helper_width(model, helper)
        yield name, sizes


def count_working_bytes(
    config: RunConfig, tier: Tier = UNIVERSAL, device: Device = CPU, helper: Helper | None = None
) -> int:
    """Count the tensors with which a trainer computes an update on its device."""
    frozen = count_frozen(config.model, helper)
    trained = count_parameters(config.model, tier) - frozen
    floats = 2 * trained  # weights and gradients
    if config.optimizer.traits.has_local_steps:  # the small tensors' momentum and sum of steps
        floats += 2 * (trained - _count_large(config.model, tier, helper))
    momentum = count_momentum_bytes(config, tier, device, helper)
    return floats * FLOAT_BYTES + frozen * BF16_BYTES + momentum


def count_momentum_bytes(
    config: RunConfig, tier: Tier, device: Device, helper: Helper | None = None
) -> int:
    """Count the large matrices' momentum, which a trainer can offload to host memory."""
    if not config.optimizer.traits.has_local_steps:
        return 0
    is_rounded = device.type == "cuda" or device.is_bfloat16
    return _count_large(config.model, tier, helper) * (BF16_BYTES if is_rounded else FLOAT_BYTES)


def _count_large(model: ModelConfig, tier: Tier, helper: Helper | None) -> int:
    shapes = _list_trained(model, tier, helper)
    return sum(math.prod(shape) for name, shape in shapes if is_large_matrix(name, shape))


def estimate_host_bytes(config: RunConfig, tier: Tier = UNIVERSAL) -> int:
    """Estimate the host memory of a trainer's replica, its own updates and its predicted weights.

    While a round waits for its rebase, the sum and the momentum of its early steps take the place
    of those weights (`optim/working.py`).
    """
    each_bytes = _UPDATE_BYTES + (FLOAT_BYTES if config.optimizer.overlap else 0)
    return count_state_bytes(config, tier) + count_parameters(config.model, tier) * each_bytes


def estimate_process_bytes(model: ModelConfig) -> int:
    """Estimate the memory of a trainer's libraries and tokenizer."""
    if not model.pretrained.config and count_parameters(model) < _PLAIN_PARAMETERS:
        return _TORCH_BYTES
    need = _TORCH_BYTES + _TRANSFORMERS_BYTES + _VOCABULARY_BYTES * model.vocab_size
    return need + _PRETRAINED_BYTES if model.pretrained.config else need


def estimate_bytes(
    config: RunConfig,
    tier: Tier,
    micro_batch: int,
    device: Device = CPU,
    *,
    recomputes: bool = False,
    offloads_momentum: bool = False,
    ranks: int = 1,
    helper: Helper | None = None,
) -> int:
    """Estimate the device memory of a trainer, or of the first of its `ranks`.

    `recomputes` means activation checkpointing.
    """
    model = config.model
    if ranks == 1:
        held = count_working_bytes(config, tier, device, helper)
        if offloads_momentum and device.type == "cuda":  # other devices share the host's memory
            held -= count_momentum_bytes(config, tier, device, helper)
    else:
        held = _count_rank_bytes(config, tier, device, ranks)
    fixed = held + estimate_other_bytes(config, tier, device)
    fixed += estimate_logits_bytes(model, device)
    if device.type == "cpu" or not model.lora.rank:
        # the head's gradient and its scaled copy, which are freed before the optimizer's step
        head = 2 * model.vocab_size * model.hidden_size * FLOAT_BYTES
        fixed += max(head, estimate_table_step_bytes(config))
    # The backward pass needs the weights in the compute precision.
    frozen = count_frozen(model, helper)
    cast = FLOAT_BYTES * frozen
    if device.is_bfloat16 and ranks == 1:
        inside = (s for name, s in parameter_shapes(model, tier).items() if INSIDE_BLOCKS in name)
        cast = BF16_BYTES * (sum(map(math.prod, inside)) - frozen)
    fixed += cast // model.num_layers if recomputes else cast
    return fixed + micro_batch * estimate_sample_bytes(config, tier, device, recomputes=recomputes)


def estimate_table_step_bytes(config: RunConfig) -> int:
    """Estimate the temporaries with which Muon orthogonalizes the largest embedding or LM head."""
    if not config.optimizer.traits.orthogonalizes:
        return 0
    shapes = parameter_shapes(config.model)
    tables = [shape for name, shape in shapes.items() if is_token_table(name) and len(shape) == 2]
    floats = (_TABLE_COPIES * math.prod(shape) + _GRAM_COPIES * min(shape) ** 2 for shape in tables)
    return round(max(floats, default=0) * FLOAT_BYTES)


def estimate_other_bytes(config: RunConfig, tier: Tier, device: Device) -> int:
    """Estimate what shares a device with the model; only CUDA has a memory of its own."""
    if device.type == "cuda":
        return _CUDA_BYTES
    return estimate_process_bytes(config.model) + estimate_host_bytes(config, tier)


def _count_rank_bytes(config: RunConfig, tier: Tier, device: Device, ranks: int) -> int:
    """Count a rank's state, and the gathered weights and gradients of the head and two layers."""
    sizes = {name: math.prod(shape) for name, shape in parameter_shapes(config.model, tier).items()}
    layer = sum(size for name, size in sizes.items() if name.startswith(_FIRST_LAYER))
    rest = sum(size for name, size in sizes.items() if not name.startswith("model.layers."))
    # A tensor has one owner, so the largest may be more than an even share.
    owned = max(sum(sizes.values()) // ranks, *sizes.values())
    working = count_working_bytes(config, tier, device) * owned // sum(sizes.values())
    return working + (owned * _FSDP_COPIES + 2 * (rest + 2 * layer)) * FLOAT_BYTES


def list_sections(model: ModelConfig, tier: Tier) -> list[dict[str, int]]:
    """Group the tensors that an audit rebuilds together, and give each one's size."""
    most = max(_MIN_SECTION, count_parameters(model, tier) // _SECTIONS)
    sections: list[dict[str, int]] = []
    room = 0
    for name, shape in sorted(parameter_shapes(model, tier).items()):  # the order of the stripes
        size = math.prod(shape)
        if size > room:
            sections.append({})
            room = most
        sections[-1][name] = size
        room -= size
    return sections


def estimate_replay_bytes(config: RunConfig, tier: Tier = UNIVERSAL) -> int:
    """Estimate the host memory that an audit needs beside its files (`training/audits/spill.py`).

    That is a section of a second replica, or later a replayed update on its way to a file.
    """
    count = count_parameters(config.model, tier)
    largest = max(sum(section.values()) for section in list_sections(config.model, tier))
    return max(estimate_host_bytes(config, tier) * largest // count, count * FLOAT_BYTES)


def count_spilled_bytes(config: RunConfig) -> int:
    """Count the most that an audit has in files: a paused replay, its start and a first result.

    After early local steps, a replay also needs the true weights for its rebase. A trainer's own
    early steps stay in RAM.
    """
    is_rebased = config.optimizer.overlap and config.optimizer.traits.has_local_steps
    starts_bytes = (2 if is_rebased else 1) * count_weight_bytes(config)
    return count_working_bytes(config) + starts_bytes + count_parameters(config.model) * FLOAT_BYTES


def estimate_sample_bytes(
    config: RunConfig, tier: Tier, device: Device = CPU, *, recomputes: bool = False
) -> int:
    """Estimate a sample's activations; with checkpointing, all layer inputs and two layers."""
    model = config.model
    length = config.data.sequence_length
    hidden = model.hidden_size
    shapes = parameter_shapes(without_adapter(model))
    # Up to the last line, all figures count the floats of one token.
    query = max(hidden, shapes.get(f"{_FIRST_LAYER}self_attn.q_proj.weight", (0,))[0])
    norms = sum(
        name.startswith(_FIRST_LAYER) and name.endswith("layernorm.weight") for name in shapes
    )
    probes = model.pretrained.probes
    # A pretrained model's experts have their own width, which only the probe knows.
    ffn = 0 if probes.experts_per_token else _FFN_COPIES * tier_width(model, tier)
    attention = _QUERY_COPIES * query
    normed = _NORM_COPIES * max(2, norms) * hidden
    if model.architecture == "qwen3":
        keys = shapes[f"{_FIRST_LAYER}self_attn.k_proj.weight"][0]
        normed += _HEAD_NORM_COPIES * (query + keys)
    layer = normed + attention + ffn
    if model.num_experts:
        layer += model.experts_per_token * (_EXPERT_COPIES * model.hidden_size + ffn)
    # These belong to experts, and to other kinds of layers.
    further = max(0, round(_PROBE_MARGIN * probes.activations) - layer)
    if not probes.isolates_documents:
        further = further * math.ceil(length / _RECURRENT_CHUNK) * _RECURRENT_CHUNK // length
    layer += further
    if device.is_bfloat16:  # norms stay in fp32, and so does a recurrent state
        in_float32 = normed // 2 if model.lora.rank else normed
        if not probes.isolates_documents:
            in_float32 += further
        layer = (layer + in_float32) // 2
    # A layer keeps one attention matrix, and its backward pass needs two more for a moment.
    matrix = model.num_attention_heads * length if _materializes_attention(model, device) else 0
    kept = (layer + matrix) * model.num_layers + 2 * matrix
    if recomputes:
        kept = min(kept, hidden * model.num_layers + layer + matrix + max(layer, 2 * matrix))
    slack = _LORA_HEAP_SLACK if model.lora.rank else _HEAP_SLACK
    return round(length * kept * FLOAT_BYTES * (slack if device.type == "cpu" else 1))


def _materializes_attention(model: ModelConfig, device: Device) -> bool:
    """Return whether torch has no fused kernel for this attention, and computes its whole matrix.

    CUDA has none for grouped heads in fp32. transformers passes those on for a sample that is not
    packed, whereas our own decoder repeats them.
    """
    if device.type == "mps" or not model.pretrained.probes.fuses_attention:
        return True
    if device.type != "cuda":
        return False
    is_grouped = model.num_key_value_heads < model.num_attention_heads
    return is_grouped and model.architecture == "transformers" and not device.is_bfloat16


def estimate_rollout_bytes(model: ModelConfig, length: int, value_bytes: int) -> int:
    """Estimate the memory to sample one rollout: a KV cache of `length` tokens, and its logits.

    `value_bytes` is the size of a number in the compute precision.
    """
    shapes = parameter_shapes(without_adapter(model))
    names = (f"model.layers.{layer}.self_attn.k_proj.weight" for layer in range(model.num_layers))
    # A layer with a fused projection or a recurrent state counts as if its keys had full width.
    widths = [shapes[name][0] if name in shapes else model.hidden_size for name in names]
    # One layer more, for the copy that is made when rollouts leave the batch.
    cache = 2 * (sum(widths) + max(widths)) * length * value_bytes
    return cache + model.vocab_size * (FLOAT_BYTES + 2 * value_bytes)


def estimate_teacher_bytes(config: RunConfig, device: Device = CPU) -> int:
    """Estimate the memory of a run's teacher in a trainer; 0 unless it is a pinned model.

    Its activations are not counted, since they never coexist with the student's.
    """
    return config.teacher.parameters * (BF16_BYTES if device.is_bfloat16 else FLOAT_BYTES)


def limit_cpu_micro_batch(config: RunConfig, tier: Tier, batch: int) -> int:
    """Return the micro-batch size on a CPU with ample memory, for a batch of this size."""
    fitting = CPU_ACTIVATION_BYTES // estimate_sample_bytes(config, tier)
    most = max(1, fitting, CPU_TOKENS // config.data.sequence_length)
    passes = math.ceil(batch / most)
    return math.ceil(batch / passes)  # of about equal size


def estimate_logits_bytes(model: ModelConfig, device: Device) -> int:
    """Estimate the memory of a chunk of logits, with their logprobs and gradients."""
    positions = POSITIONS_AT_ONCE if device.type == "cpu" else GPU_POSITIONS_AT_ONCE
    each = FLOAT_BYTES + 3 * BF16_BYTES if device.is_bfloat16 else 3 * FLOAT_BYTES
    return positions * model.vocab_size * each
