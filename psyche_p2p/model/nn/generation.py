"""Text generation by transformers' `generate`, with its KV cache, on a model's own modules."""

from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from psyche_p2p.common.errors import ModelError
from psyche_p2p.model.hf.build import drop_towers, find_naming
from psyche_p2p.model.nn.feed_forward import FfnView
from psyche_p2p.model.nn.hf_decoder import HFDecoder, build_hf_model
from psyche_p2p.model.nn.loss import cast_head, compute_logits
from psyche_p2p.model.nn.transformer import Transformer
from psyche_p2p.model.spec.tiers import tier_width


@dataclass(frozen=True, slots=True)
class Sampling:
    """Sampling settings. Temperature 0 is greedy decoding; top_p 1 is off."""

    temperature: float = 0.8
    top_p: float = 1.0
    seed: int = 0

    def __post_init__(self) -> None:
        if not (0 <= self.temperature <= 100 and 0 < self.top_p <= 1):
            raise ModelError(
                f"cannot sample with temperature {self.temperature} and top-p {self.top_p}",
                "use a temperature from 0 to 100, and a top-p above 0 and at most 1",
            )


def generate_tokens(
    model: Transformer,
    prompt: Sequence[int],
    sampling: Sampling,
    max_new_tokens: int,
    eos_ids: Collection[int] = (),
    on_token: Callable[[int], None] = lambda _: None,
) -> list[int]:
    """Return the continuation of a prompt, without the end-of-sequence token that stops it.

    When the context window is full, generation goes on from its newer half.

    Raises:
        ModelError: The prompt is empty, or has a token outside the vocabulary.
    """
    _require_tokens(model, prompt)
    causal_lm = as_causal_lm(model)
    window = model.config.max_seq_len
    settings: dict[str, Any] = {"eos_token_id": sorted(eos_ids) or None, "pad_token_id": 0}
    if sampling.temperature:
        settings |= {"do_sample": True, "temperature": float(sampling.temperature)}
        settings |= {"top_k": 0, "top_p": sampling.top_p}  # the default top_k is 50
    tokens = list(prompt)
    end = len(prompt) + max_new_tokens
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(sampling.seed)  # transformers samples from the global generator
        while len(tokens) < end:
            context = tokens if len(tokens) < window else tokens[-window // 2 :]
            context_1t = torch.tensor([context], device=model.output_weight.device)
            output_1t = causal_lm.generate(
                context_1t,
                attention_mask=torch.ones_like(context_1t),
                max_new_tokens=max(1, min(end - len(tokens), window - len(context))),
                streamer=_Streamer(on_token, eos_ids),
                use_cache=model.config.pretrained.probes.has_cache,
                **settings,
            )
            tokens += output_1t[0, len(context) :].tolist()
            if tokens[-1] in eos_ids:
                return tokens[len(prompt) : -1]
    return tokens[len(prompt) :]


def _require_tokens(model: Transformer, prompt: Sequence[int]) -> None:
    if not prompt:
        raise ModelError("the prompt is empty", "give at least one token to continue")
    for token in prompt:
        if not 0 <= token < model.config.vocab_size:
            raise ModelError(
                f"token {token} is not below this model's vocabulary of {model.config.vocab_size}",
                "use a prompt that fits the model's tokens",
            )


@dataclass(frozen=True, slots=True)
class _Streamer:
    """transformers' streamer protocol: `put` gets the prompt [1, t], then each new token [1]."""

    on_token: Callable[[int], None]
    eos_ids: Collection[int]

    def put(self, tokens: Tensor) -> None:
        if tokens.ndim == 1 and int(tokens) not in self.eos_ids:
            self.on_token(int(tokens))

    def end(self) -> None:
        pass


class _BoundFfn(nn.Module):
    """One of our FFNs or MoE layers with its view, which a transformers layer does not pass."""

    def __init__(self, ffn: nn.Module, view: FfnView) -> None:
        super().__init__()
        self.ffn = ffn
        self._view = view

    def forward(self, x_btd: Tensor) -> Any:
        return self.ffn(x_btd, self._view)


def as_causal_lm(model: Transformer) -> Any:
    """Return a transformers model that shares this one's decoder and LM head.

    So tiers, adapters and quantized weights carry over, and no weight is copied.
    """
    from transformers import GenerationConfig

    config = model.config
    causal_lm = build_hf_model(config, tier_width(config, model.held_tier))
    naming = find_naming(causal_lm)
    drop_towers(causal_lm)
    if isinstance(model.model, HFDecoder):
        causal_lm.set_submodule(naming.decoder, model.model.wrapped)
    else:
        for path, module in _list_modules(model):
            causal_lm.set_submodule(path, module)
    causal_lm.set_submodule(naming.head, _SharedHead(model))
    causal_lm.generation_config = GenerationConfig()  # nothing of the founder's
    select_own_width(model)
    return causal_lm.to(model.output_weight.device)


class _SharedHead(nn.Module):
    """A model's LM head. transformers scales and caps its output."""

    weight: Tensor
    bias: Tensor | None

    def __init__(self, model: Transformer) -> None:
        super().__init__()
        bias_v = None if model.finish is None else model.finish.bias_v
        self.register_buffer("weight", model.output_weight)  # some models ask for its dtype
        self.register_buffer("bias", bias_v)

    def forward(self, hidden_btd: Tensor) -> Tensor:
        logits_btv = compute_logits(hidden_btd, cast_head(self.weight, torch.float32))
        return logits_btv if self.bias is None else logits_btv + self.bias


def share_decoder(model: Transformer) -> Any:
    """Return a model's decoder as one of transformers, which can run with a KV cache."""
    return model.model.wrapped if isinstance(model.model, HFDecoder) else as_causal_lm(model).model


def select_own_width(model: Transformer) -> None:
    """Reset a transformers decoder to its held tier: it keeps the last forward pass's FFN view."""
    if isinstance(model.model, HFDecoder):
        model.model.select(model.view_at(model.held_tier))


def _list_modules(model: Transformer) -> Iterator[tuple[str, nn.Module]]:
    """Yield modules that hold all of our own decoder's weights, and that transformers can call."""
    view = model.view_at(model.held_tier)
    for path, module in model.model.named_modules(prefix="model"):
        if path.endswith(".mlp"):
            yield path, _BoundFfn(module, view)
        elif path.endswith(("_proj", "norm", "embed_tokens")) and ".mlp." not in path:
            yield path, module
