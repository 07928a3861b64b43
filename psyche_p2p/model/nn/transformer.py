"""The decoder-only language model of a run, at any tier: our Llama, or a transformers model.

Modules are built on the meta device and filled by `model_from_state`: initial weights come from
`spec/init.py` or a checkpoint, never from torch's RNG. With SiLU and no bias, the `nanogpt`
architecture equals `llama`; it also allows squared ReLU and biases. `qwen3` adds QK-norm.

Shape suffixes: b batch, t position, d hidden, h head, k head dimension, v vocabulary.
"""

import weakref
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.autograd.graph import save_on_cpu
from torch.utils.checkpoint import checkpoint

from psyche_p2p.common.errors import ModelError
from psyche_p2p.common.ids import Helper, Tier
from psyche_p2p.config import ModelConfig
from psyche_p2p.model.nn.feed_forward import (
    ACTIVATIONS,
    FeedForward,
    FfnView,
    LearnedGateFeedForward,
    SuffixGate,
    gated_view,
)
from psyche_p2p.model.nn.hf_decoder import HFDecoder
from psyche_p2p.model.nn.loss import Finish, cast_head, compute_logits
from psyche_p2p.model.nn.moe import MoE
from psyche_p2p.model.spec.init import initial_values
from psyche_p2p.model.spec.lora import without_adapter
from psyche_p2p.model.spec.packing import BEGINS
from psyche_p2p.model.spec.schema import parameter_shapes
from psyche_p2p.model.spec.tiers import UNIVERSAL, helper_width, slice_state, tier_width


class RmsNorm(nn.Module):
    """RMSNorm, computed in float32 (arXiv 1910.07467)."""

    def __init__(self, width: int, eps: float) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(width))
        self.eps = eps

    def forward(self, x_btd: Tensor) -> Tensor:
        return F.rms_norm(x_btd.float(), self.weight.shape, self.weight.float(), self.eps)


class HeadNorm(RmsNorm):
    """QK-norm: RMSNorm of each head's queries or keys, which bounds the attention logits.

    See arXiv 2302.05442. As in Qwen3, it comes before RoPE, and all heads share one gain.
    """

    def forward(self, x_bthk: Tensor) -> Tensor:
        # Under autocast, a float32 result would make RoPE move twice the bytes.
        return super().forward(x_bthk).to(x_bthk.dtype)


class RotaryTable(NamedTuple):
    """RoPE cosines and sines of every position, repeated for both halves of a head."""

    cos_tk: Tensor
    sin_tk: Tensor
    mask_b1tt: Tensor | None = None
    """The positions that each may attend to in packed samples; None for all up to its own."""


def rotary_table(config: ModelConfig, length: int, device: torch.device) -> RotaryTable:
    """Return the float32 RoPE table of `length` positions (RoFormer, arXiv 2104.09864)."""
    width = config.hidden_size // config.num_attention_heads
    exponents = torch.arange(0, width, 2, dtype=torch.float32, device=device) / width
    frequencies = 1.0 / (config.rope_theta**exponents)
    positions = torch.arange(length, dtype=torch.float32, device=device)
    angles_tk = torch.outer(positions, frequencies).repeat(1, 2)
    return RotaryTable(angles_tk.cos(), angles_tk.sin())


def rotate(x_bhtk: Tensor, table: RotaryTable) -> Tensor:
    """Apply RoPE, pairing dimensions (i, i + k/2) as Llama does."""
    first, second = x_bhtk.chunk(2, dim=-1)
    turned_bhtk = torch.cat((-second, first), dim=-1)
    cos_tk = table.cos_tk.to(x_bhtk.dtype)
    sin_tk = table.sin_tk.to(x_bhtk.dtype)
    return x_bhtk * cos_tk + turned_bhtk * sin_tk


class Attention(nn.Module):
    """Grouped-query attention (arXiv 2305.13245) with Llama's parameter names."""

    def __init__(self, config: ModelConfig) -> None:
        super().__init__()
        self.heads = config.num_attention_heads
        self.kv_heads = config.num_key_value_heads
        self.head_width = config.hidden_size // self.heads
        hidden = config.hidden_size
        bias = config.bias
        self.q_proj = nn.Linear(hidden, self.heads * self.head_width, bias=bias)
        self.k_proj = nn.Linear(hidden, self.kv_heads * self.head_width, bias=bias)
        self.v_proj = nn.Linear(hidden, self.kv_heads * self.head_width, bias=bias)
        self.o_proj = nn.Linear(self.heads * self.head_width, hidden, bias=bias)
        norm = HeadNorm if config.architecture == "qwen3" else nn.Identity
        self.q_norm = norm(self.head_width, config.rms_norm_eps)
        self.k_norm = norm(self.head_width, config.rms_norm_eps)

    def forward(self, x_btd: Tensor, table: RotaryTable) -> Tensor:
        q_bthk = self.q_norm(self._split(self.q_proj(x_btd)))
        k_bthk = self.k_norm(self._split(self.k_proj(x_btd)))
        q_bhtk = rotate(q_bthk.transpose(1, 2), table)
        k_bhtk = rotate(k_bthk.transpose(1, 2), table)
        v_bhtk = self._split(self.v_proj(x_btd)).transpose(1, 2)
        mixed_bhtk = F.scaled_dot_product_attention(
            q_bhtk,
            self._repeat_kv(k_bhtk),
            self._repeat_kv(v_bhtk),
            table.mask_b1tt,
            is_causal=table.mask_b1tt is None,
        )
        out_btd: Tensor = self.o_proj(mixed_bhtk.transpose(1, 2).flatten(2))
        return out_btd

    def _split(self, x_btd: Tensor) -> Tensor:
        return torch.unflatten(x_btd, -1, (-1, self.head_width))

    def _repeat_kv(self, x_bhtk: Tensor) -> Tensor:
        """Repeat the KV heads for each query head: CPU kernels do not support GQA."""
        group = self.heads // self.kv_heads
        return x_bhtk if group == 1 else x_bhtk.repeat_interleave(group, dim=1)


class DecoderLayer(nn.Module):
    """A pre-norm decoder layer: attention and FFN, each with a residual connection."""

    def __init__(self, config: ModelConfig, width: int) -> None:
        super().__init__()
        self.self_attn = Attention(config)
        self.mlp = _make_ffn(config, width)
        self.input_layernorm = RmsNorm(config.hidden_size, config.rms_norm_eps)
        self.post_attention_layernorm = RmsNorm(config.hidden_size, config.rms_norm_eps)

    def forward(self, x_btd: Tensor, table: RotaryTable, view: FfnView) -> Tensor:
        x_btd = x_btd + self.self_attn(self.input_layernorm(x_btd), table)
        out_btd: Tensor = x_btd + self.mlp(self.post_attention_layernorm(x_btd), view)
        return out_btd


def _make_ffn(config: ModelConfig, width: int) -> MoE | FeedForward:
    activate = ACTIVATIONS[config.activation]
    if config.num_experts:
        return MoE(config, width)
    if config.learned_gate_tier:
        prefix_width = tier_width(config, Tier(config.learned_gate_tier))
        return LearnedGateFeedForward(config.hidden_size, width, activate, prefix_width)
    return FeedForward(config.hidden_size, width, activate, bias=config.bias)


class Decoder(nn.Module):
    """Embedding, decoder layers and final norm: the model without its LM head."""

    def __init__(self, config: ModelConfig, width: int) -> None:
        super().__init__()
        self._config = config
        shape = (config.vocab_size, config.hidden_size)
        # explicit weight: normal_ on the meta device imports torch's compiler, which takes seconds
        self.embed_tokens = nn.Embedding(*shape, _weight=torch.empty(shape))
        self.layers = nn.ModuleList(DecoderLayer(config, width) for _ in range(config.num_layers))
        self.norm = RmsNorm(config.hidden_size, config.rms_norm_eps)

    def forward(self, tokens_bt: Tensor, view: FfnView, starts_bt: Tensor | None = None) -> Tensor:
        """Return the final hidden states; `starts_bt` is where each position's document begins."""
        table = rotary_table(self._config, tokens_bt.shape[1], tokens_bt.device)
        if starts_bt is not None:  # RoPE is relative, so positions need not begin again
            is_same_btt = starts_bt[:, :, None] == starts_bt[:, None]
            table = table._replace(mask_b1tt=is_same_btt.tril()[:, None])
        x_btd: Tensor = self.embed_tokens(tokens_bt)
        for block in self.layers:
            x_btd = block(x_btd, table, view)
        normed_btd: Tensor = self.norm(x_btd)
        return normed_btd


class Transformer(nn.Module):
    """A language model that holds the weights of `held_tier` and runs at it or a smaller tier.

    `config` always describes the tier-0 model. `suffix_gate` applies to every view from `view_at`.
    """

    saves_on_host = False
    """True if the layers' checkpointed inputs wait in host memory for the backward pass."""
    _helper: Helper | None = None
    _is_torn = False
    """True if `resize` ran out of memory halfway."""

    def __init__(self, config: ModelConfig, held_tier: Tier = UNIVERSAL) -> None:
        super().__init__()
        width = tier_width(config, held_tier)
        self.config = config
        self.held_tier = held_tier
        self.suffix_gate: SuffixGate | None = None
        is_ours = config.architecture != "transformers"
        self.model = Decoder(config, width) if is_ours else HFDecoder(config, width)
        has_bias = "lm_head.bias" in parameter_shapes(without_adapter(config))
        self.lm_head = None
        if has_bias or not config.tie_word_embeddings:
            self.lm_head = nn.Linear(config.hidden_size, config.vocab_size, bias=has_bias)
            if config.tie_word_embeddings:
                del self.lm_head.weight

    @property
    def finish(self) -> Finish | None:
        """What follows the product with the LM head; None if nothing does."""
        probes = self.config.pretrained.probes
        bias_v = None if self.lm_head is None else self.lm_head.bias
        if bias_v is None and probes.logit_scale == 1 and not probes.logit_softcap:
            return None
        return Finish(bias_v, probes.logit_scale, probes.logit_softcap)

    @property
    def output_weight(self) -> Tensor:
        """The LM head's weight, which is the embedding if they are tied."""
        if self.lm_head is None or self.config.tie_word_embeddings:
            return self.model.embed_tokens.weight
        return self.lm_head.weight

    def resize(self, tier: Tier, helper: Helper | None = None) -> None:
        """Give the FFNs the shapes of a tier's or a helper's, in place. Their weights are lost."""
        if (tier, helper) == (self.held_tier, self._helper) and not self._is_torn:
            return
        self._is_torn = True
        self.held_tier = tier
        self._helper = helper
        width = tier_width(self.config, tier)
        for module in self.modules():
            if isinstance(module, FeedForward):
                module.resize(width, width if helper is None else helper_width(self.config, helper))
        self._is_torn = False

    def frozen_weights(self) -> dict[str, Tensor]:
        """Return the frozen neurons of a helper's model, by the name of their FFN."""
        ffns = ((name, ffn) for name, ffn in self.named_modules() if isinstance(ffn, FeedForward))
        return {name: ffn.frozen_3fd for name, ffn in ffns if ffn.frozen_3fd is not None}

    @torch.no_grad()
    def load_weights(self, weights: Mapping[str, Tensor]) -> None:
        """Overwrite the weights. A helper freezes the last neurons, and so can run any tier."""
        for name, parameter in self.named_parameters():
            corner = tuple(slice(size) for size in parameter.shape)
            parameter.copy_(weights[name][corner])
        self.load_frozen(weights, torch.arange(self.config.intermediate_size))

    @torch.no_grad()
    def load_frozen(self, weights: Mapping[str, Tensor], places_f: Tensor) -> None:
        """Overwrite the frozen neurons, if any, with as many from the end of `places_f`."""
        for name, (gate_fd, up_fd, down_fd) in self.frozen_weights().items():
            neurons_f = places_f[-len(gate_fd) :]
            gate_fd.copy_(weights[f"{name}.gate_proj.weight"][neurons_f])
            up_fd.copy_(weights[f"{name}.up_proj.weight"][neurons_f])
            down_fd.copy_(weights[f"{name}.down_proj.weight"][:, neurons_f].T)

    def view_at(self, tier: Tier) -> FfnView:
        """Return the FFN view that runs this model at `tier`, under its suffix gate if any."""
        if tier < self.held_tier:
            raise ModelError(
                f"this model holds only tier {self.held_tier} and cannot run at tier {tier}",
                f"load the universal checkpoint, or run at tier {self.held_tier} or above",
            )
        return gated_view(tier_width(self.config, tier), self.suffix_gate)

    def forward(self, tokens_bt: Tensor, view: FfnView | None = None) -> Tensor:
        """Return the logits of every position; without a view, at the held tier."""
        return self.project(self.hidden(tokens_bt, view))

    def project(self, hidden_nd: Tensor) -> Tensor:
        """Return the logits of final hidden states."""
        weight_vd = self.output_weight
        # Autocast would cast a trained head by itself, and keep that copy for the next token.
        is_autocast = torch.is_autocast_enabled(hidden_nd.device.type)
        dtype = weight_vd.dtype if is_autocast else hidden_nd.dtype
        logits_nv = compute_logits(hidden_nd, cast_head(weight_vd, dtype))
        return logits_nv if self.finish is None else self.finish.apply(logits_nv)

    def hidden(
        self, tokens_bt: Tensor, view: FfnView | None = None, may_be_packed: bool = True
    ) -> Tensor:
        """Return the final hidden states, before the LM head.

        Packed documents are kept apart. Looking for them waits for the device.
        """
        length = tokens_bt.shape[1]
        if length > self.config.max_seq_len:
            raise ModelError(
                f"{length} tokens are more than this model's {self.config.max_seq_len} positions",
                "shorten the input, or create a model with a larger model.max_seq_len",
            )
        used = view if view is not None else self.view_at(self.held_tier)
        starts_bt = _find_starts(tokens_bt) if may_be_packed else None
        ids_bt = tokens_bt & (BEGINS - 1)  # `split_tokens` has removed the other marks
        with save_on_cpu() if self.saves_on_host else nullcontext():
            hidden_btd: Tensor = self.model(ids_bt, used, starts_bt)
        return hidden_btd


def _find_starts(inputs_bt: Tensor) -> Tensor | None:
    """Return the first position of each token's document; None if every sample is one document."""
    begins_bt = inputs_bt >= BEGINS
    if not begins_bt[:, 1:].any():
        return None
    positions_t = torch.arange(inputs_bt.shape[1], device=inputs_bt.device)
    return torch.where(begins_bt, positions_t, 0).cummax(1).values


def initial_model(config: ModelConfig, seed: int, held_tier: Tier = UNIVERSAL) -> Transformer:
    """Build a run's untrained model; a smaller tier is a prefix of the full model."""
    return model_from_state(config, initial_state(config, seed, held_tier), held_tier)


def initial_state(config: ModelConfig, seed: int, held_tier: Tier = UNIVERSAL) -> dict[str, Tensor]:
    """Return the initial weights at a tier, slicing one tensor at a time."""
    width = tier_width(config, held_tier)
    state = {}
    for name, shape in parameter_shapes(config).items():
        full = torch.from_numpy(initial_values(config, seed, name, shape))
        state.update({name: full} if held_tier == UNIVERSAL else slice_state({name: full}, width))
    return state


def model_from_state(
    config: ModelConfig, state: Mapping[str, Tensor], held_tier: Tier = UNIVERSAL
) -> Transformer:
    """Build a model that takes ownership of these tensors; names and shapes must match."""
    model = empty_model(config, held_tier)
    require_state({name: parameter.shape for name, parameter in model.named_parameters()}, state)
    model.load_state_dict(dict(state), strict=True, assign=True)
    return model.requires_grad_()


def unfilled_model(config: ModelConfig, held_tier: Tier) -> Transformer:
    """Build a model with uninitialized weights, which take no memory until they are written."""
    state = {name: torch.empty(size) for name, size in parameter_shapes(config, held_tier).items()}
    return model_from_state(config, state, held_tier)


def empty_model(config: ModelConfig, held_tier: Tier = UNIVERSAL) -> Transformer:
    """Build the model on the meta device."""
    with torch.device("meta"):
        return Transformer(config, held_tier)


def recompute_activations(model: Transformer) -> None:
    """Enable activation checkpointing for every decoder layer."""
    for block in model.model.layers:
        # a weak reference: a cycle would keep a model in memory after its last use
        block.forward = partial(_checkpointed_forward, type(block).forward, weakref.ref(block))


def _checkpointed_forward(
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
    """Raise a ModelError for the first tensor that is missing, unexpected or misshapen."""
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
