"""GRPO's sampler on a simulated GPU without values."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from lab.gpu.meter import Meter
from psyche_p2p.annotators.sampler import Decoding, Noise, Prompt
from psyche_p2p.training.rollouts import sample_in_batches
from psyche_p2p.training.state import TrainingState

_GROUP, _PROMPT_TOKENS = 8, 128
_TRACED_TOKENS = 4
"""The tokens that each rollout is traced for. Tracing one takes about a CPU second."""


@dataclass(frozen=True, slots=True)
class TracedSampling:
    """The sampling of a round's rollouts, of which none ends early."""

    seconds: float
    batches: int
    peak_bytes: int


def trace_sampling(
    state: TrainingState, meter: Meter, rollouts: int, new_tokens: int
) -> TracedSampling:
    """Trace the last tokens of the rollouts, and let each earlier one take as long.

    The earlier tokens are made part of the prompt, so the time is an upper bound.
    """
    untraced = new_tokens - _TRACED_TOKENS
    tokens = np.ones(_PROMPT_TOKENS + untraced, np.int64)
    prompts = [Prompt(at, tokens, _TRACED_TOKENS, _GROUP) for at in range(rollouts // _GROUP)]
    decoding = Decoding(Noise(state.run_id, 0, state.config.model.vocab_size, state.device))
    passes_s: list[float] = []  # the time at which each forward pass begins
    embedding = state.model.model.embed_tokens
    meter.reset_peak()
    began_s = meter.host_s
    with embedding.register_forward_pre_hook(lambda *_: passes_s.append(meter.host_s)):
        sample_in_batches(state, prompts, decoding, state.precision)
    # Each batch has a row. A batch that did not fit makes this fail.
    by_batch_s = np.reshape(passes_s, (-1, _TRACED_TOKENS))
    token_s = float(np.diff(by_batch_s)[:, -1].sum())
    seconds = meter.host_s - began_s + untraced * token_s
    return TracedSampling(seconds, len(by_batch_s), meter.peak_bytes)
