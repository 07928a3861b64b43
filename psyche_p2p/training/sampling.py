"""Sample generations of the model in training, for the dashboard."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress

import numpy as np
import torch

from psyche_p2p.common.errors import ModelError
from psyche_p2p.data.prepare.tokenizer_sandbox import SafeTokenizer
from psyche_p2p.data.samples import Samples
from psyche_p2p.model.nn.generation import Sampling, generate_tokens
from psyche_p2p.model.nn.precision import Precision
from psyche_p2p.model.nn.transformer import Transformer
from psyche_p2p.model.spec.lora import without_adapter
from psyche_p2p.model.spec.packing import to_ids
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.model.spec.tokenizer_files import (
    TOKENIZER_FILE,
    is_byte_level,
    read_eos_tokens,
)
from psyche_p2p.training.devices.health import describe_error
from psyche_p2p.training.ipc.messages import Generated
from psyche_p2p.training.state import TrainingState

BUILTIN_PROMPT = "The people of the "
_PROMPT_TOKENS = 16
"""The length of a prompt that is cut from a sample without a reply."""
_MAX_PROMPT_TOKENS = 256
_MIN_QUESTION_TOKENS = 4
"""The fewest tokens before a reply that count as a prompt."""
_NEW_TOKENS = 64
_NEW_BYTES = 200
"""The number of tokens to generate with a byte-level model, in place of `_NEW_TOKENS`."""
_MAX_CHARACTERS = 2000
_REMEDY = "try a checkpoint: psyche-peer generate CHECKPOINT --prompt TEXT"
_SAMPLING = Sampling(temperature=0.7)
_UNCACHED_PARAMETERS = 20_000_000
"""The parameter count below which a model generates without a KV cache: importing transformers (5
s) would take longer than its cache saves.
"""


class _OutOfTime(Exception):
    """Stops a generation between two tokens."""


def generate_sample(state: TrainingState, limit_s: float) -> Generated:
    """Continue a prompt from the run's data with the working weights, for about `limit_s` at most.

    Raises:
        DataError: The run's tokenizer fails.
        ModelError: The model has no text, or cannot generate.
    """
    try:
        return _generate_sample(state, limit_s)
    except RuntimeError as error:  # such as too little memory
        raise ModelError(f"no text sample: {describe_error(error)}", _REMEDY) from error


def _generate_sample(state: TrainingState, limit_s: float) -> Generated:
    files = state.read_tokenizer_files()
    tokenizer = None
    if state.config.data.provider == "builtin":
        prompt = list(BUILTIN_PROMPT.encode())
    elif TOKENIZER_FILE in files:
        prompt = choose_prompt(state.samples.heldout_samples(0, 1)[0])
        tokenizer = files[TOKENIZER_FILE]
    elif is_byte_level(state.config.model):
        prompt = choose_prompt(state.samples.heldout_samples(0, 1)[0])
    else:
        raise ModelError("no text sample: the model has no tokenizer", _REMEDY)
    count = _NEW_BYTES if tokenizer is None else _NEW_TOKENS
    tokens: list[int] = []
    times_s: list[float] = []

    def on_token(token: int) -> None:
        tokens.append(token)
        times_s.append(time.monotonic())
        if times_s[-1] - times_s[0] >= limit_s:  # counted from the first token, not the imports
            raise _OutOfTime

    is_small = count_parameters(without_adapter(state.config.model)) < _UNCACHED_PARAMETERS
    generate = _generate_uncached if is_small or len(state.devices) > 1 else generate_tokens
    # A CPU compiles and caches bf16 kernels for each context length: 200 MB for one sample.
    is_float32 = is_small and state.device.type == "cpu" and len(state.devices) == 1
    precision = Precision.FLOAT32 if is_float32 else state.precision
    with suppress(_OutOfTime), torch.no_grad(), precision.autocast(state.device):
        generate(state.model, prompt, _SAMPLING, count, read_eos_tokens(files), on_token)
    both = (prompt, prompt + tokens)  # decoded together: a token's text depends on the one before
    start, whole = SafeTokenizer(tokenizer).decode(both) if tokenizer else map(_decode_bytes, both)
    return Generated(start[-_MAX_CHARACTERS:], whole[len(start) :][:_MAX_CHARACTERS])


def continue_tokens(model: Transformer, prompt: list[int]) -> list[int]:
    """Return a small model's continuation of a prompt."""
    count = _NEW_BYTES if is_byte_level(model.config) else _NEW_TOKENS
    tokens: list[int] = []
    with torch.no_grad():
        _generate_uncached(model, prompt, _SAMPLING, count, frozenset(), tokens.append)
    return tokens


def choose_prompt(sample_t: Samples) -> list[int]:
    """Return a chat's tokens up to its first reply, or else the first few tokens of a sample."""
    is_masked_t = sample_t < 0
    # A reply starts where a masked token is followed by a predicted one.
    replies = np.flatnonzero(is_masked_t[:-1] & ~is_masked_t[1:]) + 1
    end = next((int(start) for start in replies if start >= _MIN_QUESTION_TOKENS), _PROMPT_TOKENS)
    return [int(token) for token in to_ids(sample_t)[:end][-_MAX_PROMPT_TOKENS:]]


def _generate_uncached(
    model: Transformer,
    prompt: list[int],
    sampling: Sampling,
    count: int,
    eos_ids: frozenset[int],
    on_token: Callable[[int], None],
) -> None:
    """Sample tokens without a KV cache, and so without importing transformers."""
    generator = torch.Generator().manual_seed(sampling.seed)
    device = model.output_weight.device
    tokens = list(prompt)
    for _ in range(count):
        context_1t = torch.tensor([tokens[-model.config.max_seq_len :]], device=device)
        logits_v = model.project(model.hidden(context_1t)[0, -1]).float().cpu()
        chances_v = (logits_v / sampling.temperature).softmax(dim=0)
        tokens.append(int(torch.multinomial(chances_v, 1, generator=generator)))
        if tokens[-1] in eos_ids:
            return
        on_token(tokens[-1])


def _decode_bytes(tokens: list[int]) -> str:
    return bytes(token for token in tokens if token < 256).decode(errors="replace")
