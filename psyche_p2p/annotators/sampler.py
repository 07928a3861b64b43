"""Seeded sampling of rollouts, which one teacher-forced pass can verify.

    token = argmax(logits / temperature + noise),  with standard Gumbel noise

That is a sample of the softmax (the Gumbel-max trick). The noise follows from the run, the round,
the sample, the rollout and the position, so rounding changes a token only at a near-tie (DiFR,
arXiv 2511.20621).

Shape suffixes: b rollout, t position, n token, d hidden, v vocabulary.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from blake3 import blake3
from torch import Tensor

from psyche_p2p.common.ids import RunId
from psyche_p2p.model.hf.build import name_cache
from psyche_p2p.model.nn.generation import select_own_width, share_decoder
from psyche_p2p.model.nn.transformer import Transformer

Ids = npt.NDArray[np.int64]
_WINDOWS = 1 << 18
"""The number of places in a round's table at which a token's noise can begin."""
_STATIC_DEVICES = ("cuda", "mps")
"""The devices with a static cache. A CPU would lose more by attending to its empty places."""
_STATIC_LAYERS = frozenset({"full_attention", "sliding_attention"})
"""The layers whose state is keys and values. A model with others keeps transformers' own choice."""


@dataclass(frozen=True)
class Noise:
    """The noise of one round.

    A token needs a value for each entry of the vocabulary. These values are a window, that is, a
    slice, of one table per round, so that they are copied instead of drawn.
    """

    run_id: RunId
    round: int
    vocab_size: int
    device: torch.device

    def locate(self, sample: int, rollout: int, length: int) -> Ids:
        """Return, for each token of a rollout, the place in the table where its noise begins."""
        return self._draw("windows", length, sample, rollout).astype(np.int64) % _WINDOWS

    def read(self, windows_n: Tensor) -> Tensor:
        """Return the noise of these windows, as [n, v]."""
        return self._table.unfold(0, self.vocab_size, 1)[windows_n]

    @cached_property
    def _table(self) -> Tensor:
        # The half keeps them strictly between 0 and 1, so that both logarithms are finite.
        uniforms = (self._draw("table", _WINDOWS + self.vocab_size) + 0.5) / 2**32
        return torch.from_numpy(-np.log(-np.log(uniforms))).float().to(self.device)

    def _draw(self, purpose: str, count: int, *numbers: int) -> npt.NDArray[np.uint32]:
        key = self.run_id + np.array([self.round, *numbers], "<u8").tobytes()
        stream = blake3(key, derive_key_context=f"psyche-p2p/v1/noise {purpose}")
        return np.frombuffer(stream.digest(length=4 * count), "<u4")


@dataclass(frozen=True, slots=True)
class Prompt:
    """A sample's prompt, and the rollouts that are wanted of it."""

    sample: int
    """The sample's index in the run's data, which selects its noise."""
    tokens: Ids
    max_new_tokens: int
    count: int = 1
    first_rollout: int = 0
    """The number of the first of these rollouts among all of the sample's, for their noise."""


@dataclass(frozen=True, slots=True)
class Decoding:
    """The rule that chooses tokens. A rollout includes the stop token that ends it."""

    noise: Noise
    stop_tokens: Collection[int] = ()
    temperature: float = 1.0

    def score(self, logits_nv: Tensor, windows_n: Tensor) -> Tensor:
        """Return the scores whose largest is the sampled token."""
        return self.noise.read(windows_n).add_(logits_nv, alpha=1 / self.temperature)


class CachedSampler:
    """Batched generation with transformers' KV cache, on the modules of the model in training.

    A prompt is computed once for all its rollouts, and a finished rollout leaves the batch. On a
    GPU the cache is static: a dynamic one is copied for every token. `check` is called before each
    token, and may raise to end the sampling.
    """

    def __init__(self, model: Transformer, check: Callable[[], None] = lambda: None) -> None:
        self._model = model
        self._check = check

    @cached_property
    def _decoder(self) -> Any:
        return share_decoder(self._model)

    @torch.no_grad()
    def sample(self, prompts: Sequence[Prompt], decoding: Decoding) -> list[Ids]:
        """Return the rollouts of each prompt in turn."""
        probes = self._model.config.pretrained.probes
        if not probes.has_cache:
            return [
                self._sample_without_cache(prompt, prompt.first_rollout + number, decoding)
                for prompt in prompts
                for number in range(prompt.count)
            ]
        decoder = self._decoder
        device = self._model.output_weight.device
        select_own_width(self._model)
        cache_name = name_cache(decoder)
        windows = [
            decoding.noise.locate(prompt.sample, rollout, prompt.max_new_tokens)
            for prompt in prompts
            for rollout in range(prompt.first_rollout, prompt.first_rollout + prompt.count)
        ]
        rollouts: list[list[int]] = [[] for _ in windows]
        feed_bt, mask_bt = (part_bt.to(device) for part_bt in _pad_left(prompts))
        length = feed_bt.shape[1] + max(prompt.max_new_tokens for prompt in prompts)
        cache = _open_cache(decoder.config, length, device) if probes.isolates_documents else None
        live = list(range(len(windows)))  # the rollouts that have not ended
        # The cache row that each live rollout continues. At first, a prompt's rollouts share a row.
        rows = [row for row, prompt in enumerate(prompts) for _ in range(prompt.count)]
        while True:
            self._check()
            positions_bt = (mask_bt.cumsum(1) - 1).clamp(min=0)[:, -feed_bt.shape[1] :]
            out = decoder(
                input_ids=feed_bt,
                attention_mask=mask_bt,
                position_ids=positions_bt,
                use_cache=True,
                **{cache_name: cache},
            )
            cache = getattr(out, cache_name)
            logits_bv = self._model.project(out.last_hidden_state[:, -1])
            if len(rows) > len(logits_bv):
                logits_bv = logits_bv[rows]
            windows_b = torch.tensor([windows[at][len(rollouts[at])] for at in live], device=device)
            chosen = decoding.score(logits_bv, windows_b).argmax(dim=1).tolist()
            going = []
            for row, at, token in zip(rows, live, chosen, strict=True):
                rollouts[at].append(token)
                if token not in decoding.stop_tokens and len(rollouts[at]) < len(windows[at]):
                    going.append((row, at, token))
            if not going:
                return [np.array(rollout, np.int64) for rollout in rollouts]
            kept, live, tokens = map(list, zip(*going, strict=True))
            if kept != list(range(len(mask_bt))):  # copy shared rows, and drop finished ones
                kept_b = torch.tensor(kept, device=device)
                cache.reorder_cache(kept_b)
                mask_bt = mask_bt[kept_b]
            rows = list(range(len(live)))
            feed_bt = torch.tensor(tokens, device=device)[:, None]
            mask_bt = torch.cat([mask_bt, torch.ones_like(feed_bt)], dim=1)

    def _sample_without_cache(self, prompt: Prompt, rollout: int, decoding: Decoding) -> Ids:
        model = self._model
        tokens_1t = torch.from_numpy(prompt.tokens)[None].to(model.output_weight.device)
        for window in decoding.noise.locate(prompt.sample, rollout, prompt.max_new_tokens):
            self._check()
            logits_1v = model.project(model.hidden(tokens_1t)[:, -1])
            token_11 = decoding.score(logits_1v, tokens_1t.new_tensor([window])).argmax(
                1, keepdim=True
            )
            tokens_1t = torch.cat([tokens_1t, token_11], dim=1)
            if int(token_11) in decoding.stop_tokens:
                break
        return tokens_1t[0, len(prompt.tokens) :].cpu().numpy()


def _open_cache(config: Any, length: int, device: torch.device) -> Any:
    """Return a static cache for `length` tokens, or None to let the model make a dynamic one."""
    from transformers import StaticCache  # takes seconds

    layers = getattr(config, "layer_types", None) or ()
    if device.type not in _STATIC_DEVICES or not _STATIC_LAYERS.issuperset(layers):
        return None
    is_autocast = torch.is_autocast_enabled(device.type)
    dtype = torch.get_autocast_dtype(device.type) if is_autocast else torch.float32

    class CastingCache(StaticCache):  # type: ignore[misc]
        """Norms and rotary embeddings give fp32 keys, which attention would cast at each token."""

        def update(self, keys: Tensor, values: Tensor, *args: Any, **kwargs: Any) -> Any:
            return super().update(keys.to(dtype), values.to(dtype), *args, **kwargs)

    return CastingCache(config=config, max_cache_len=length)


def _pad_left(prompts: Sequence[Prompt]) -> tuple[Tensor, Tensor]:
    """Return the padded prompts and their attention mask."""
    width = max(len(prompt.tokens) for prompt in prompts)
    tokens_bt, mask_bt = np.zeros((2, len(prompts), width), np.int64)
    for tokens_t, mask_t, prompt in zip(tokens_bt, mask_bt, prompts, strict=True):
        tokens_t[-len(prompt.tokens) :] = prompt.tokens
        mask_t[-len(prompt.tokens) :] = 1
    return torch.from_numpy(tokens_bt), torch.from_numpy(mask_bt)
