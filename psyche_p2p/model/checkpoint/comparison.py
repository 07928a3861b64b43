"""Comparing our logits with those of transformers' own loader, before a run is created.

That catches whatever our reading of a checkpoint misses: a key of its config that is not plain, a
tensor that is converted in another way, or a module that does more than the probes have seen.
"""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from psyche_p2p.common.errors import ModelError
from psyche_p2p.config import LoRAConfig
from psyche_p2p.config.pretrained import keep_plain, steers_loader
from psyche_p2p.model.checkpoint.offload import load_on_base
from psyche_p2p.model.checkpoint.pretrained import take_first_layers, with_first_layers
from psyche_p2p.model.checkpoint.reader import Checkpoint
from psyche_p2p.model.checkpoint.safetensors import find_tensors
from psyche_p2p.model.hf.build import (
    choose_implementations,
    find_model_class,
    loading_first_layers,
    parse_hf_config,
    without_remote_code,
)
from psyche_p2p.model.nn.hf_config import is_nf4_release, read_values
from psyche_p2p.model.nn.transformer import initial_state
from psyche_p2p.model.spec.lora import BaseForm, BasePrecision
from psyche_p2p.model.spec.memory import FLOAT_BYTES
from psyche_p2p.model.spec.schema import count_parameters

_TOKENS = 32
_TOLERANCE = 2e-3
"""The relative error of the logits: above float32's rounding, and below a real difference."""
_NF4_TOLERANCE = 0.1  # bitsandbytes rounds the dequantized weights to 16 bits
_MEMORY_SHARE = 0.5
_MAX_BYTES = 4 << 30
"""Loading more would take long, and the later layers compute like the first."""


def require_same_logits(base: Checkpoint, free_bytes: int) -> str | None:
    """Raise ModelError unless transformers gives our logits, for as many layers as fit in memory.

    Returns the reason if nothing could be compared.
    """
    config = base.config
    if not config.pretrained.config or config.learned_gate_tier or base.is_sliced:
        return None  # only our own decoder has written it
    stored = sum(math.prod(tensor.shape) for tensor in find_tensors(base.folder).values())
    towers = max(0, stored - count_parameters(config))

    def count_bytes(layers: int) -> int:
        return FLOAT_BYTES * (towers + count_parameters(with_first_layers(config, layers)))

    room_bytes = min(_MEMORY_SHARE * free_bytes, count_bytes(0) + _MAX_BYTES)
    layers = sum(count_bytes(count + 1) <= room_bytes for count in range(config.num_layers))
    if not layers:
        return "too little memory is free"
    tokens_1t = (
        1000 + 37 * torch.arange(min(_TOKENS, config.max_seq_len))[None]
    ) % config.vocab_size
    try:
        expected_tv = _compute_their_logits(base, layers, tokens_1t)
    except ImportError as error:  # such as that of a vision tower
        return f"transformers lacks a library ({' '.join(str(error).split())[:100]})"
    error_tv = _compute_our_logits(take_first_layers(base, layers), tokens_1t) - expected_tv
    # A softmax does not see what all logits of a position share.
    relative = float((error_tv.std(dim=1) / expected_tv.std(dim=1)).mean())
    tolerance = _NF4_TOLERANCE if is_nf4_release(read_values(base.folder)) else _TOLERANCE
    is_same = relative <= tolerance  # False for NaN
    if not is_same:
        raise ModelError(
            f"the logits of {str(base.folder)!r} would differ from those in transformers by "
            f"{relative:.1%}",
            "choose another model, and report this one",
        )
    return None


@torch.no_grad()
def _compute_our_logits(base: Checkpoint, tokens_1t: Tensor) -> Tensor:
    """Compute as a LoRA trainer does at first. The weights stay in their files."""
    config = base.config.model_copy(update={"lora": LoRAConfig(rank=1), "max_tier": 0})
    form = BaseForm(BasePrecision.STORED, recomputes=False, resident_layers=0)
    model, _ = load_on_base(config, initial_state(config, 0), base, form, torch.device("cpu"))
    logits_1tv: Tensor = model(tokens_1t)
    return logits_1tv[0]


@torch.no_grad()
def _compute_their_logits(base: Checkpoint, layers: int, tokens_1t: Tensor) -> Tensor:
    published = read_values(base.folder)
    values = _drop_steering_keys(published)
    if is_nf4_release(published):
        values["quantization_config"] = keep_plain(published["quantization_config"])
    name = base.config.pretrained.layers_path.rpartition(".")[2]
    with without_remote_code(), loading_first_layers(name, layers), _quietly():
        config = parse_hf_config(values)
        model_class = find_model_class(config)
        options = choose_implementations(model_class)
        model = model_class.from_pretrained(
            base.folder, config=config, trust_remote_code=False, device_map="cpu", **options
        )
        if is_nf4_release(published):
            model = model.dequantize().float()
        logits_1tv: Tensor = model(input_ids=tokens_1t, use_cache=False).logits
    return logits_1tv[0].float()


def _drop_steering_keys(values: dict[str, Any]) -> dict[str, Any]:
    """Return a config.json with all that describes the model, whether or not it is plain."""
    return {
        key: _drop_steering_keys(value) if isinstance(value, dict) else value
        for key, value in values.items()
        if not steers_loader(key)
    }


@contextmanager
def _quietly() -> Iterator[None]:
    """Hide transformers' progress bar, and its report of the layers that were not loaded."""
    from transformers.utils import logging

    verbosity = logging.get_verbosity()
    had_bars = logging.is_progress_bar_enabled()
    logging.set_verbosity_error()
    logging.disable_progress_bar()
    try:
        yield
    finally:
        logging.set_verbosity(verbosity)
        if had_bars:
            logging.enable_progress_bar()
