"""Use a checkpoint: load it, evaluate its held-out loss, generate text, and chat."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator
from dataclasses import dataclass
from itertools import chain, islice, takewhile
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from psyche_p2p.config import DataConfig, load_run_config
from psyche_p2p.data.load import Downloads, load_samples
from psyche_p2p.data.manifest import make_manifest
from psyche_p2p.data.prepare.encoders import ChatTemplate, load_tokenizer
from psyche_p2p.data.samples import Samples, SampleSource, TokenSamples, load_builtin_samples
from psyche_p2p.errors import DataError
from psyche_p2p.files import storage_error
from psyche_p2p.ids import BatchInterval, Tier
from psyche_p2p.model.checkpoint.base_model import find_tokenizer, load_merged
from psyche_p2p.model.checkpoint.peft import is_adapter
from psyche_p2p.model.checkpoint.reader import (
    LoadPlan,
    LoadStrategy,
    load_model,
    open_checkpoint,
    plan_load,
)
from psyche_p2p.model.nn import inference
from psyche_p2p.model.nn.inference import Sampling, TierLoss
from psyche_p2p.model.nn.transformer import Transformer
from psyche_p2p.model.spec.tokenizer_files import (
    has_chat_template,
    read_eos_tokens,
    read_tokenizer_files,
)
from psyche_p2p.node.options import TOKENS_FOLDER
from psyche_p2p.runs.progress import SILENT, Progress

_BYTE_VALUES = 256
_BUILTIN = "builtin:stdlib"
_EVAL_BATCH_SIZE = 8
_DEFAULT_SAMPLING = Sampling()
OnText = Callable[[str | bytes], None]
"""Receives text as it is generated. A byte-level model sends bytes, which need not be UTF-8."""


@dataclass(frozen=True, slots=True)
class LoadedModel:
    """A model in memory, and the checkpoint directory that holds its tokenizer."""

    model: Transformer
    folder: Path


@dataclass(frozen=True, slots=True)
class Generation:
    """Generated text and its token ids."""

    text: str
    token_ids: tuple[int, ...]


def load_checkpoint(
    folder: Path,
    *,
    tier: int | None = None,
    strategy: LoadStrategy = LoadStrategy.AUTO,
    on_plan: Callable[[LoadPlan], None] = lambda _: None,
) -> LoadedModel:
    """Load a checkpoint for inference. LoRA adapters are merged into their base model.

    Args:
        folder: The checkpoint directory.
        tier: The tier to load. Default: the largest model that the checkpoint holds.
        strategy: Treat the checkpoint as a full model or as a slice, or detect which it is.
        on_plan: Receives the resolved tier and FFN width before loading. Not called for LoRA.

    Raises:
        ModelError: The checkpoint is invalid or lacks the tier.
    """
    if is_adapter(folder):
        return LoadedModel(load_merged(folder), folder)
    plan = plan_load(open_checkpoint(folder), None if tier is None else Tier(tier), strategy)
    on_plan(plan)
    return LoadedModel(load_model(plan), folder)


def evaluate(
    loaded: LoadedModel,
    data: Path | str,
    *,
    data_dir: Path | None = None,
    allowed_hosts: tuple[str, ...] = (),
    max_samples: int = 256,
    progress: Progress = SILENT,
) -> list[TierLoss]:
    """Measure the loss of every tier that a model holds.

    Args:
        loaded: The model.
        data: A run file or `builtin:stdlib`, for its held-out split; or a text file, read as bytes.
        data_dir: The location of the run's data. Default: `tokens/` beside the run file.
        allowed_hosts: Private or redirected hosts that data may be downloaded from.
        max_samples: The maximum number of samples to evaluate.
        progress: Progress callbacks.

    Returns:
        The mean loss in nats per token for each tier, largest model first.

    Raises:
        DataError: The data is invalid, or is raw text and the model is not byte-level.
        ModelError: There are no samples to evaluate.
    """
    source = str(data)
    if data_dir is None and source.endswith(".toml"):
        beside = Path(source).with_name(TOKENS_FOLDER)
        data_dir = beside if beside.is_dir() else None
    samples = _load_samples(source, data_dir, Downloads(allowed_hosts=allowed_hosts), loaded)
    count = min(max_samples, samples.count)
    with progress.track_steps("evaluating", -(-count // _EVAL_BATCH_SIZE)) as advance:
        batches = _batches(samples, count)
        return inference.evaluate(loaded.model, batches, on_batch=lambda: advance(1))


def generate(
    loaded: LoadedModel,
    prompt: str,
    *,
    max_new_tokens: int = 200,
    sampling: Sampling = _DEFAULT_SAMPLING,
    tokenizer: Path | None = None,
    on_text: OnText = lambda _: None,
) -> Generation:
    """Continue a prompt until an end-of-sequence token or `max_new_tokens`.

    Args:
        loaded: The model.
        prompt: The text to continue.
        max_new_tokens: The maximum number of tokens to generate.
        sampling: The temperature, top-k, top-p and seed.
        tokenizer: A tokenizer.json. Default: the checkpoint's, or else one token per byte.
        on_text: Streams the output.

    Returns:
        The prompt followed by its continuation.

    Raises:
        DataError: There is no tokenizer, and the model is not byte-level.
        ModelError: The prompt is empty or has tokens outside the model's vocabulary.
    """
    path = tokenizer or find_tokenizer(loaded.folder)
    if path is None:
        _require_byte_tokens(loaded)
        prompt_ids = list(prompt.encode())
        new_ids = islice(inference.generate(loaded.model, prompt_ids, sampling), max_new_tokens)
        return _decode_bytes(chain(prompt_ids, new_ids), on_text)
    encoder, eos_ids = load_tokenizer(path), read_eos_tokens(read_tokenizer_files(path.parent))
    prompt_ids = encoder.encode(prompt).ids
    tokens = _sample(loaded, prompt_ids, sampling, max_new_tokens, eos_ids)
    return _decode_text(encoder, chain(prompt_ids, tokens), on_text)


def chat(
    loaded: LoadedModel,
    messages: Iterable[str],
    *,
    max_new_tokens: int = 200,
    sampling: Sampling = _DEFAULT_SAMPLING,
    tokenizer: Path | None = None,
    on_text: OnText = lambda _: None,
) -> Iterator[Generation]:
    """Yield the reply to each user message of one conversation, using the chat template.

    `messages` is consumed lazily. The other arguments are those of `generate`.

    Raises:
        DataError: The model has no chat template.
    """
    path = tokenizer or find_tokenizer(loaded.folder)
    if path is None or not has_chat_template(read_tokenizer_files(path.parent)):
        cure = "give it a text to continue: --prompt, without --chat"
        raise DataError("this model has no chat template", cure)
    encoder, eos_ids = load_tokenizer(path), read_eos_tokens(read_tokenizer_files(path.parent))
    template, history = ChatTemplate(path.parent), []
    for message in messages:
        history.append({"role": "user", "content": message})
        prompt_ids = encoder.encode(template.ask(history), add_special_tokens=False).ids
        tokens = _sample(loaded, prompt_ids, sampling, max_new_tokens, eos_ids)
        reply = _decode_text(encoder, tokens, on_text)
        history.append({"role": "assistant", "content": reply.text})
        yield reply


def _sample(
    loaded: LoadedModel, prompt: list[int], sampling: Sampling, limit: int, eos_ids: Container[int]
) -> Iterator[int]:
    tokens = islice(inference.generate(loaded.model, prompt, sampling), limit)
    return takewhile(lambda token: token not in eos_ids, tokens)


def _decode_bytes(tokens: Iterable[int], on_text: OnText) -> Generation:
    ids, text = [], bytearray()
    for token in tokens:
        ids.append(token)
        if token < _BYTE_VALUES:  # higher ids are special tokens
            text.append(token)
            on_text(bytes([token]))
    return Generation(text.decode(errors="replace"), tuple(ids))


def _decode_text(tokenizer: Any, tokens: Iterable[int], on_text: OnText) -> Generation:
    from tokenizers.decoders import DecodeStream

    stream, ids, text = DecodeStream(skip_special_tokens=True), [], ""
    for token in tokens:
        ids.append(token)
        piece = stream.step(tokenizer, token) or ""
        on_text(piece)
        text += piece
    return Generation(text, tuple(ids))


def _require_byte_tokens(loaded: LoadedModel) -> None:
    """Raise DataError unless the model is byte-level: 256 byte tokens and a few special ones."""
    may_be_bytes = _BYTE_VALUES <= loaded.model.config.vocab_size <= 2 * _BYTE_VALUES
    if find_tokenizer(loaded.folder) or not may_be_bytes:
        raise DataError(
            f"the tokens of {str(loaded.folder)!r} are not bytes",
            "to evaluate, give the run file in place of text; to generate, give --tokenizer",
        )


@dataclass(frozen=True, slots=True)
class _Samples:
    """Random access to evaluation samples: `fetch(start, count)`."""

    count: int
    fetch: Callable[[int, int], Samples]


def _load_samples(
    source: str, data_dir: Path | None, downloads: Downloads, loaded: LoadedModel
) -> _Samples:
    path, length = Path(source), loaded.model.config.max_seq_len
    if path.suffix == ".toml":
        config = load_run_config(path)
        if config.data.provider == "builtin":
            _require_byte_tokens(loaded)
        return _heldout(load_samples(config, data_dir, downloads=downloads))
    _require_byte_tokens(loaded)
    if source == _BUILTIN:
        return _heldout(load_builtin_samples(DataConfig(sequence_length=length)))
    try:
        text = path.read_bytes()
    except (OSError, ValueError) as error:
        raise storage_error("cannot read", path, error) from error
    manifest = make_manifest("bytes", [(path.name, text)])
    tokens = np.frombuffer(text, dtype=np.uint8)
    whole = TokenSamples(manifest, tokens, DataConfig(sequence_length=length, heldout_fraction=0))
    return _Samples(
        whole.train_count,
        lambda start, count: whole.train_samples(BatchInterval(start, start + count)),
    )


def _heldout(samples: SampleSource) -> _Samples:
    return _Samples(samples.heldout_count, samples.heldout_samples)


def _batches(samples: _Samples, count: int) -> Iterator[Tensor]:
    for start in range(0, count, _EVAL_BATCH_SIZE):
        rows = samples.fetch(start, min(_EVAL_BATCH_SIZE, count - start))
        yield torch.from_numpy(rows)
