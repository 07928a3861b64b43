"""The decoder that a run trains, at any tier: Llama's structure and names, or a library's model.

Modules are made without memory (on the meta device) and filled by `model_from_state`: first weights
come from `initial_values.py` or a checkpoint, never from a library's generator. With silu and no
bias the `nanogpt` architecture computes what `llama` does; it also allows squared ReLU and biases.

Shape suffixes: b batch, t position, d hidden, h head, k width of a head, v vocabulary.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from psyche_p2p.config import ModelConfig
from psyche_p2p.errors import ModelError
from psyche_p2p.ids import Tier
from psyche_p2p.model.nn.feed_forward import (
    ACTIVATIONS,
    FeedForward,
    FfnView,
    SuffixGate,
    gated_view,
)
from psyche_p2p.model.nn.hf_decoder import HFDecoder
from psyche_p2p.model.nn.moe import Mixture
from psyche_p2p.model.spec.init import initial_values
from psyche_p2p.model.spec.schema import parameter_shapes
from psyche_p2p.model.spec.tiers import UNIVERSAL, slice_state, tier_width


class RmsNorm(nn.Module):
    """Division by the root mean square, in float32, then a learned scale (arXiv 1910.07467)."""

    def __init__(self, width: int, eps: float) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(width))
        self.eps = eps

    def forward(self, x_btd: Tensor) -> Tensor:
        return F.rms_norm(x_btd.float(), self.weight.shape, self.weight.float(), self.eps)


class RotaryTable(NamedTuple):
    """Cosines and sines of every position, repeated for both halves of a head."""

    cos_tk: Tensor
    sin_tk: Tensor


def rotary_table(config: ModelConfig, length: int, device: torch.device) -> RotaryTable:
    """The rotations of the first `length` positions (RoFormer, arXiv 2104.09864), in float32."""
    width = config.hidden_size // config.num_attention_heads
    exponents = torch.arange(0, width, 2, dtype=torch.float32, device=device) / width
    frequencies = 1.0 / (config.rope_theta**exponents)
    positions = torch.arange(length, dtype=torch.float32, device=device)
    angles_tk = torch.outer(positions, frequencies).repeat(1, 2)
    return RotaryTable(angles_tk.cos(), angles_tk.sin())


def rotate(x_bhtk: Tensor, table: RotaryTable) -> Tensor:
    """Rotate each pair (i, i + k/2) of a head by its position's angle, as Llama pairs them."""
    first, second = x_bhtk.chunk(2, dim=-1)
    turned_bhtk = torch.cat((-second, first), dim=-1)
    cos_tk, sin_tk = table.cos_tk.to(x_bhtk.dtype), table.sin_tk.to(x_bhtk.dtype)
    return x_bhtk * cos_tk + turned_bhtk * sin_tk


class Attention(nn.Module):
    """Grouped-query attention (arXiv 2305.13245) with Llama's parameter names."""

    def __init__(self, config: ModelConfig) -> None:
        super().__init__()
        self.heads = config.num_attention_heads
        self.kv_heads = config.num_key_value_heads
        self.head_width = config.hidden_size // self.heads
        hidden, bias = config.hidden_size, config.bias
        self.q_proj = nn.Linear(hidden, self.heads * self.head_width, bias=bias)
        self.k_proj = nn.Linear(hidden, self.kv_heads * self.head_width, bias=bias)
        self.v_proj = nn.Linear(hidden, self.kv_heads * self.head_width, bias=bias)
        self.o_proj = nn.Linear(self.heads * self.head_width, hidden, bias=bias)

    def forward(self, x_btd: Tensor, table: RotaryTable) -> Tensor:
        q_bhtk = rotate(self._split(self.q_proj(x_btd), self.heads), table)
        k_bhtk = rotate(self._split(self.k_proj(x_btd), self.kv_heads), table)
        v_bhtk = self._split(self.v_proj(x_btd), self.kv_heads)
        mixed_bhtk = F.scaled_dot_product_attention(
            q_bhtk,
            self._widen(k_bhtk),
            self._widen(v_bhtk),
            is_causal=True,
        )
        out_btd: Tensor = self.o_proj(mixed_bhtk.transpose(1, 2).flatten(2))
        return out_btd

    def _split(self, x_btd: Tensor, heads: int) -> Tensor:
        return x_btd.view(*x_btd.shape[:2], heads, self.head_width).transpose(1, 2)

    def _widen(self, x_bhtk: Tensor) -> Tensor:
        """One key or value head per query head: kernels for CPUs know no groups."""
        group = self.heads // self.kv_heads
        return x_bhtk if group == 1 else x_bhtk.repeat_interleave(group, dim=1)


class Block(nn.Module):
    """Attention and feed-forward, each behind a norm and around the residual stream."""

    def __init__(self, config: ModelConfig, width: int) -> None:
        super().__init__()
        self.self_attn = Attention(config)
        activate = ACTIVATIONS[config.activation]
        self.mlp = (
            Mixture(config, width)
            if config.num_experts
            else FeedForward(config.hidden_size, width, activate, bias=config.bias)
        )
        self.input_layernorm = RmsNorm(config.hidden_size, config.rms_norm_eps)
        self.post_attention_layernorm = RmsNorm(config.hidden_size, config.rms_norm_eps)

    def forward(self, x_btd: Tensor, table: RotaryTable, view: FfnView) -> Tensor:
        x_btd = x_btd + self.self_attn(self.input_layernorm(x_btd), table)
        out_btd: Tensor = x_btd + self.mlp(self.post_attention_layernorm(x_btd), view)
        return out_btd


class Decoder(nn.Module):
    """Embedding, blocks and final norm: everything before the output layer."""

    def __init__(self, config: ModelConfig, width: int) -> None:
        super().__init__()
        self._config = config
        shape = (config.vocab_size, config.hidden_size)
        # given, because drawing normal numbers without memory imports torch's compiler, for seconds
        self.embed_tokens = nn.Embedding(*shape, _weight=torch.empty(shape))
        self.layers = nn.ModuleList(Block(config, width) for _ in range(config.num_layers))
        self.norm = RmsNorm(config.hidden_size, config.rms_norm_eps)

    def forward(self, tokens_bt: Tensor, view: FfnView) -> Tensor:
        """The final hidden states."""
        table = rotary_table(self._config, tokens_bt.shape[1], tokens_bt.device)
        x_btd: Tensor = self.embed_tokens(tokens_bt)
        for block in self.layers:
            x_btd = block(x_btd, table, view)
        normed_btd: Tensor = self.norm(x_btd)
        return normed_btd


class Transformer(nn.Module):
    """A language model that holds the FFN units of `held_tier` and runs at it or any smaller one.

    `config` is always the tier-0 form. `suffix_gate` is part of every view made by `view_at`.
    """

    def __init__(self, config: ModelConfig, held_tier: Tier = UNIVERSAL) -> None:
        super().__init__()
        width = tier_width(config, held_tier)
        self.config = config
        self.held_tier = held_tier
        self.suffix_gate: SuffixGate | None = None
        is_ours = config.architecture != "transformers"
        self.model = Decoder(config, width) if is_ours else HFDecoder(config, width)
        self.lm_head = (
            None
            if config.tie_word_embeddings
            else nn.Linear(config.hidden_size, config.vocab_size, bias=False)
        )

    @property
    def output_weight(self) -> Tensor:
        """The matrix that turns hidden states into logits."""
        layer = self.model.embed_tokens if self.lm_head is None else self.lm_head
        return layer.weight

    def view_at(self, tier: Tier) -> FfnView:
        """The view that runs this model at a tier it holds, behind its suffix gate if any."""
        if tier < self.held_tier:
            raise ModelError(
                f"this model holds only tier {self.held_tier} and cannot run at tier {tier}",
                f"load the universal checkpoint, or run at tier {self.held_tier} or above",
            )
        return gated_view(tier_width(self.config, tier), self.suffix_gate)

    def forward(self, tokens_bt: Tensor, view: FfnView | None = None) -> Tensor:
        """Logits of every position; without a view, at the tier this model holds."""
        return F.linear(self.hidden(tokens_bt, view), self.output_weight)

    def hidden(self, tokens_bt: Tensor, view: FfnView | None = None) -> Tensor:
        """The final hidden states, which the output layer turns into logits."""
        length = tokens_bt.shape[1]
        if length > self.config.max_seq_len:
            raise ModelError(
                f"{length} tokens are more than this model's {self.config.max_seq_len} positions",
                "cut the input, or make a model with a larger model.max_seq_len",
            )
        used = view if view is not None else self.view_at(self.held_tier)
        hidden_btd: Tensor = self.model(tokens_bt, used)
        return hidden_btd


def initial_model(config: ModelConfig, seed: int, held_tier: Tier = UNIVERSAL) -> Transformer:
    """The untrained model of a run; a sliced one is the prefix of the full one."""
    return model_from_state(config, initial_state(config, seed, held_tier), held_tier)


def initial_state(config: ModelConfig, seed: int, held_tier: Tier = UNIVERSAL) -> dict[str, Tensor]:
    """The first value of every parameter, one tensor at a time."""
    width = tier_width(config, held_tier)
    state = {}
    for name, shape in parameter_shapes(config).items():
        full = torch.from_numpy(initial_values(config, seed, name, shape))
        state.update({name: full} if held_tier == UNIVERSAL else slice_state({name: full}, width))
    return state


def model_from_state(
    config: ModelConfig, state: Mapping[str, Tensor], held_tier: Tier = UNIVERSAL
) -> Transformer:
    """A model around these tensors, which it then owns; each must have its name and shape."""
    model = empty_model(config, held_tier)
    require_state({name: one.shape for name, one in model.named_parameters()}, state)
    model.load_state_dict(dict(state), strict=True, assign=True)
    return model.requires_grad_(True)


def unfilled_model(config: ModelConfig, held_tier: Tier, device: torch.device) -> Transformer:
    """A model on a device for values that come later, every round."""
    shapes = parameter_shapes(config, held_tier)
    state = {name: torch.empty(shape, device=device) for name, shape in shapes.items()}
    return model_from_state(config, state, held_tier).to(device)


def empty_model(config: ModelConfig, held_tier: Tier = UNIVERSAL) -> Transformer:
    """The model's structure without memory behind its parameters."""
    with torch.device("meta"):
        return Transformer(config, held_tier)


def recompute_activations(model: Transformer) -> None:
    """Have each block run again in the backward pass, instead of keeping what it computed."""
    for block in model.model.layers:
        # a weak reference: a cycle would keep a model in memory after its last use
        block.forward = partial(_run_again, type(block).forward, weakref.ref(block))


def _run_again(
    forward: Callable[..., Any],
    block: Callable[[], nn.Module | None],
    *arguments: Any,
    **named: Any,
) -> Any:
    if not torch.is_grad_enabled():
        return forward(block(), *arguments, **named)
    return checkpoint(
        forward, block(), *arguments, use_reentrant=False, preserve_rng_state=False, **named
    )


def require_state(expected: Mapping[str, tuple[int, ...]], state: Mapping[str, Tensor]) -> None:
    """ModelError for the first tensor that is missing, superfluous or of another shape."""
    for name in sorted(expected.keys() | state.keys()):
        if name not in state:
            raise ModelError(f"tensor {name!r} is missing", "the checkpoint is incomplete")
        if name not in expected:
            raise ModelError(f"tensor {name!r} is not part of this model", "check its config")
        if state[name].shape != expected[name]:
            raise ModelError(
                f"tensor {name!r} has shape {list(state[name].shape)} instead of "
                f"{list(expected[name])}",
                "the checkpoint belongs to another model or tier",
            )
