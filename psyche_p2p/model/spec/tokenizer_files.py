"""Tokenizer, chat template and the like: files that a model from elsewhere is of no use without.

A run's configuration names them by their hashes. They travel in the same blob as the parameters, so
that whoever joined without them writes them into its checkpoints, too.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from psyche_p2p.config import ModelConfig
from psyche_p2p.files import storage_error
from psyche_p2p.hashing import hash_bytes
from psyche_p2p.model.spec.tokenizer_settings import (
    GENERATION_FILE,
    SPECIAL_TOKENS,
    TOKENIZER_SETTINGS,
)
from psyche_p2p.wire import TensorEntry

OWN_GENERATION = b'{\n  "_from_model_config": true\n}\n'
"""What a checkpoint has there whose model began in a run: nothing that has to travel along."""
TOKENIZER_FILE = "tokenizer.json"
TEMPLATE_FILE = "chat_template.jinja"
COMPANION_FILES = (
    GENERATION_FILE,
    TOKENIZER_FILE,
    "tokenizer.model",
    TOKENIZER_SETTINGS,
    SPECIAL_TOKENS,
    "added_tokens.json",
    "vocab.json",
    "merges.txt",
    TEMPLATE_FILE,
)
_SECTION = "file/"  # sorts before every parameter, and no parameter has a slash
TokenizerFiles = Mapping[str, bytes]


def read_companions(folder: Path) -> TokenizerFiles:
    """Those of a checkpoint, by name."""
    try:
        found = {
            name: (folder / name).read_bytes()
            for name in COMPANION_FILES
            if (folder / name).exists()
        }
    except OSError as error:
        raise storage_error("cannot read", folder, error) from error
    return {name: data for name, data in found.items() if data and data != OWN_GENERATION}


def make_companions(tokenizer: bytes, end_of_text: str) -> TokenizerFiles:
    """Those of a new model that learns the tokens of this tokenizer, so that others can use it."""
    settings = {"tokenizer_class": "PreTrainedTokenizerFast"}
    if end_of_text:
        settings["eos_token"] = end_of_text
    data = (json.dumps(settings, indent=2) + "\n").encode()
    return {TOKENIZER_FILE: tokenizer, TOKENIZER_SETTINGS: data}


def are_for_chats(files: TokenizerFiles) -> bool:
    """Whether the model has a template for conversations."""
    return TEMPLATE_FILE in files or b'"chat_template"' in files.get(TOKENIZER_SETTINGS, b"")


def read_ends(files: TokenizerFiles) -> frozenset[int]:
    """The tokens with which a model says that it is done, if its files name any."""
    try:
        said = json.loads(files.get(GENERATION_FILE, b"{}")).get("eos_token_id")
    except (ValueError, AttributeError):  # others wrote it
        return frozenset()
    ends = said if isinstance(said, list) else [said]
    return frozenset(one for one in ends if isinstance(one, int))


def with_end(files: TokenizerFiles, token: int) -> TokenizerFiles:
    """The same for a model that learns to say this when it is done."""
    ends = read_ends(files)
    if token in ends:
        return files
    settings = json.loads(files.get(GENERATION_FILE, b"{}")) | {"eos_token_id": [*ends, token]}
    return {**files, GENERATION_FILE: (json.dumps(settings, indent=2) + "\n").encode()}


def describe_companions(files: TokenizerFiles) -> tuple[str, ...]:
    """As a run's configuration names them (`model.pretrained.files`)."""
    return tuple(
        f"{name} {len(files[name])} {hash_bytes(files[name]).hex()}" for name in sorted(files)
    )


def bundled_files(model: ModelConfig) -> tuple[str, ...]:
    """Those in blobs of the run's parameters; beside adapters they are the model's, not these'."""
    return () if model.lora.rank else model.pretrained.files


def companion_entries(model: ModelConfig) -> tuple[TensorEntry, ...]:
    """How a blob of the run's parameters lists them."""
    named = (line.split() for line in bundled_files(model))
    return tuple(TensorEntry(_SECTION + name, (int(size),), "uint8") for name, size, _ in named)


def pack_companions(files: TokenizerFiles) -> dict[str, NDArray[np.uint8]]:
    """As arrays of such a blob."""
    return {_SECTION + name: np.frombuffer(data, np.uint8) for name, data in files.items()}


def split_companions(
    arrays: Mapping[str, NDArray[Any]],
) -> tuple[dict[str, NDArray[Any]], TokenizerFiles]:
    """The parameters of such a blob, and the files beside them."""
    parameters = {name: one for name, one in arrays.items() if not name.startswith(_SECTION)}
    files = {name: one for name, one in arrays.items() if name.startswith(_SECTION)}
    return parameters, {name.removeprefix(_SECTION): one.tobytes() for name, one in files.items()}
