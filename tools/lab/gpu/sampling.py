"""GRPO's sampler on a simulated GPU without values."""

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
    """Trace the prompts' pass and the last tokens, and let each earlier token take as long."""
    vocab_size = state.config.model.vocab_size
    noise = Noise(state.run_id, 0, vocab_size, state.device)

    def sample(prompt_tokens: int, decoding: Decoding) -> None:
        tokens = np.ones(prompt_tokens, np.int64)
        left = _PROMPT_TOKENS + new_tokens - prompt_tokens
        prompts = [Prompt(at, tokens, left, _GROUP) for at in range(rollouts // _GROUP)]
        sample_in_batches(state, prompts, decoding, state.precision)

    meter.reset_peak()
    began_s = meter.host_s
    sample(_PROMPT_TOKENS, Decoding(noise, stop_tokens=range(vocab_size)))
    prompts_s = meter.host_s - began_s

    passes_s: list[float] = []  # the time at which each forward pass begins
    embedding = state.model.model.embed_tokens
    with embedding.register_forward_pre_hook(lambda *_: passes_s.append(meter.host_s)):
        sample(_PROMPT_TOKENS + new_tokens - _TRACED_TOKENS, Decoding(noise))
    # Each batch has a row. A batch that did not fit makes this fail.
    by_batch_s = np.reshape(passes_s, (-1, _TRACED_TOKENS))
    token_s = float(np.diff(by_batch_s)[:, -1].sum())
    # The prompts' pass gives the first token. Its time here covers copying a cache to each rollout.
    return TracedSampling(prompts_s + new_tokens * token_s, len(by_batch_s), meter.peak_bytes)
