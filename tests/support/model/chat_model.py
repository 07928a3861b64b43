"""A tiny random chat model with a real tokenizer, and data for it."""

import json
import random
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import torch

from tests.support.data.tokenizers_here import write_tokenizer

END = "<|endoftext|>"
TEMPLATE = (
    "{% for m in messages %}{{ m.role }}:\n{{ m.content }}" + END + "{% endfor %}"
    "{% if add_generation_prompt %}assistant:\n{% endif %}"
)


def write_chat_model(folder: Path) -> Path:
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=320,
        hidden_size=64,
        intermediate_size=128,
        num_hidden_layers=2,
        num_attention_heads=4,
        max_position_embeddings=256,
        initializer_range=0.1,
    )
    LlamaForCausalLM(config).save_pretrained(folder)
    write_tokenizer(folder / "tokenizer.json")
    settings = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": END, "pad_token": END}
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))
    (folder / "chat_template.jinja").write_text(TEMPLATE)
    return folder


def turn(role: str, content: str) -> list[dict[str, str]]:
    return [{"role": role, "content": content}]


def make_pairs(count: int, topic: str, liked: str, disliked: str) -> Iterator[dict[str, Any]]:
    """Yield conversational preference pairs of different lengths."""
    chance = random.Random(topic)
    for _ in range(count):
        yield {
            "prompt": turn("user", f"{topic} {chance.randrange(10 ** chance.randint(1, 6))}?"),
            "chosen": turn("assistant", liked),
            "rejected": turn("assistant", disliked),
        }


def as_chats(pairs: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    return [{"messages": pair["prompt"] + pair["chosen"]} for pair in pairs]


def write_rows(path: Path, rows: Iterable[Any]) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path
