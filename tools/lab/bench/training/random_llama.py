"""A Llama of real size with random weights, written without ever holding it in memory."""

import json
import math
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from tokenizers import Tokenizer

from psyche_p2p.model.checkpoint.safetensors import encode_header, name_weights_file, write_index
from psyche_p2p.model.nn.hf_config import CONFIG_FILE, check_config
from psyche_p2p.model.spec.schema import parameter_shapes
from psyche_p2p.model.spec.tokenizer_files import (
    TOKENIZER_FILE,
    make_byte_tokenizer_files,
    make_tokenizer_files,
)

_SHARDS = 4
_STD = 0.02
_PIECE_VALUES = 1 << 20
_POOL_VALUES = 1 << 24
"""Weights are random pieces of one pool, since drawing eight billion values would take minutes."""
_BF16_ONE = 0x3F80
_END_OF_TEXT = "<|end_of_text|>"


@dataclass(frozen=True, slots=True)
class Llama:
    """The shape of a Llama 3."""

    hidden_size: int
    intermediate_size: int
    layers: int
    is_tied: bool
    vocab_size: int = 128_256

    def describe(self) -> dict[str, Any]:
        """Return the content of config.json."""
        return {
            "architectures": ["LlamaForCausalLM"],
            "model_type": "llama",
            "hidden_size": self.hidden_size,
            "intermediate_size": self.intermediate_size,
            "num_hidden_layers": self.layers,
            "num_attention_heads": 32,
            "num_key_value_heads": 8,
            "vocab_size": self.vocab_size,
            "tie_word_embeddings": self.is_tied,
            "max_position_embeddings": 131_072,
            "rope_theta": 500_000.0,
            "rope_scaling": {
                "rope_type": "llama3",
                "factor": 8.0,
                "low_freq_factor": 1.0,
                "high_freq_factor": 4.0,
                "original_max_position_embeddings": 8192,
            },
            "rms_norm_eps": 1e-5,
            "hidden_act": "silu",
            "torch_dtype": "bfloat16",
            "eos_token_id": 256,
        }


def write_random_llama(folder: Path, llama: Llama) -> None:
    """Write the model in bf16 shards, with a tokenizer of bytes.

    Every layer is filled: one of zeros would give its adapters no gradient, and hide errors.
    """
    folder.mkdir()
    (folder / CONFIG_FILE).write_text(json.dumps(llama.describe()))
    tokenizer = Tokenizer.from_str(make_byte_tokenizer_files()[TOKENIZER_FILE].decode())
    tokenizer.add_special_tokens([_END_OF_TEXT])
    for name, data in make_tokenizer_files(tokenizer.to_str().encode(), _END_OF_TEXT).items():
        (folder / name).write_bytes(data)

    rng = np.random.default_rng(0)
    normal = _STD * rng.standard_normal(_POOL_VALUES, np.float32)
    pool = (normal.view(np.uint32) >> 16).astype("<u2")  # bf16 is the upper half of float32
    shapes = list(parameter_shapes(check_config(llama.describe(), folder).model).items())
    file_names = [name_weights_file(number + 1, _SHARDS) for number in range(_SHARDS)]
    for number, file_name in enumerate(file_names):
        held = dict(shapes[number::_SHARDS])
        with (folder / file_name).open("wb") as file:
            file.write(encode_header(held, "bfloat16"))
            for shape in held.values():
                if len(shape) == 1:  # a norm
                    file.write(np.full(shape, _BF16_ONE, "<u2").data)
                    continue
                for left in range(math.prod(shape), 0, -_PIECE_VALUES):
                    start = rng.integers(_POOL_VALUES - _PIECE_VALUES)
                    file.write(pool[start : start + min(left, _PIECE_VALUES)].data)
    write_index(folder, file_names)
