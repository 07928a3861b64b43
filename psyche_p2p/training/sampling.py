"""Text from the model in training, for the dashboard and the report."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from typing import NamedTuple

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
_NEW_TOKENS = 48
_NEW_BYTES = 150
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


class Continuation(NamedTuple):
    """A prompt and the text that a model has added to it."""

    prompt: str
    text: str
    is_cut: bool
    """True if a limit ended the text, and not the model."""


@dataclass(frozen=True, slots=True)
class TextGenerator:
    """Generates text with a trainer's working weights. A failed tokenizer raises DataError."""

    state: TrainingState
    tokenizer: SafeTokenizer | None
    """None for a model whose tokens are bytes."""
    eos_ids: frozenset[int]

    @classmethod
    def open(cls, state: TrainingState) -> TextGenerator | None:
        """Return the generator of a trainer; None if its tokens cannot be turned into text."""
        files = state.read_tokenizer_files()
        eos_ids = read_eos_tokens(files)
        is_builtin = state.config.data.provider == "builtin"
        if TOKENIZER_FILE in files and not is_builtin:
            return cls(state, SafeTokenizer(files[TOKENIZER_FILE]), eos_ids)
        if is_builtin or is_byte_level(state.config.model):
            return cls(state, None, eos_ids)
        return None

    def encode(self, text: str, *, add_special_tokens: bool = True) -> list[int]:
        """Return the tokens of a prompt, or of its end if it is long. May raise ModelError."""
        if self.tokenizer is None:
            tokens = list(text.encode())
        else:
            tokens = self.tokenizer.encode(text, add_special_tokens=add_special_tokens)
        if not tokens or max(tokens) >= self.state.config.model.vocab_size:
            raise ModelError("the model's vocabulary cannot express a prompt", "give another one")
        return tokens[-_MAX_PROMPT_TOKENS:]

    def continue_prompt(self, prompt: list[int], limit_s: float, seed: int = 0) -> Continuation:
        """Generate a few sentences, for about `limit_s` at most."""
        state = self.state
        count = _NEW_BYTES if self.tokenizer is None else _NEW_TOKENS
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
        sampling = replace(_SAMPLING, seed=seed)
        is_cut = True
        with suppress(_OutOfTime), torch.no_grad(), precision.autocast(state.device):
            generate(state.model, prompt, sampling, count, self.eos_ids, on_token)
            is_cut = len(tokens) == count
        # They are decoded together, because a token's text depends on the one before.
        both = (prompt, prompt + tokens)
        start, whole = self.tokenizer.decode(both) if self.tokenizer else map(_decode_bytes, both)
        return Continuation(start[-_MAX_CHARACTERS:], whole[len(start) :][:_MAX_CHARACTERS], is_cut)


@contextmanager
def translate_runtime_errors() -> Iterator[None]:
    """Raise ModelError if torch cannot generate, as for lack of memory."""
    try:
        yield
    except RuntimeError as error:
        raise ModelError(f"no text sample: {describe_error(error)}", _REMEDY) from error


def generate_sample(state: TrainingState, limit_s: float) -> Generated:
    """Continue a prompt from the run's data with the working weights, for about `limit_s` at most.

    Raises:
        DataError: The run's tokenizer fails.
        ModelError: The model has no text, or cannot generate.
    """
    generator = TextGenerator.open(state)
    if generator is None:
        raise ModelError("no text sample: the model has no tokenizer", _REMEDY)
    if state.config.data.provider == "builtin":
        prompt = generator.encode(BUILTIN_PROMPT)
    else:
        prompt = choose_prompt(state.samples.heldout_samples(0, 1)[0])
    with translate_runtime_errors():
        made = generator.continue_prompt(prompt, limit_s)
    return Generated(made.prompt, made.text)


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
