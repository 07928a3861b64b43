"""Tokenizer and generation settings reach a checkpoint only through the allowlist."""

import json
from pathlib import Path
from typing import Any

import pytest

from psyche_p2p.common.errors import ModelError
from psyche_p2p.config import LoRAConfig
from psyche_p2p.model.checkpoint.peft import write_adapter
from psyche_p2p.model.checkpoint.writer import WriteOptions, write_checkpoint
from psyche_p2p.model.nn.transformer import initial_state
from psyche_p2p.model.spec.tokenizer_files import read_eos_tokens
from psyche_p2p.model.spec.tokenizer_settings import require_sanitized, sanitize_settings
from tests.support.model.configs import tiny_config

SETTINGS, TOKENS, GENERATION = (
    f"{name}.json" for name in ("tokenizer_config", "special_tokens_map", "generation_config")
)
HONEST: dict[str, dict[str, Any]] = {
    SETTINGS: {"eos_token": "</s>", "model_max_length": int(1e30), "pad_token": None},
    TOKENS: {"eos_token": {"content": "</s>", "lstrip": False}},
    GENERATION: {"eos_token_id": [1, 2], "temperature": 0.6},
}
HOSTILE: list[tuple[str, str, Any]] = [
    (SETTINGS, "auto_map", {"AutoTokenizer": ["founder/code--module.Tokenizer", None]}),
    (SETTINGS, "tokenizer_class", "FoundersTokenizer"),
    (SETTINGS, "processor_class", "FoundersProcessor"),
    (SETTINGS, "vocab_file", "/etc/passwd"),
    (SETTINGS, "fast_tokenizer_files", ["../tokenizer.5.0.json"]),
    (SETTINGS, "init_inputs", ["/etc/passwd"]),
    (SETTINGS, "chat_template", [{"name": "../../.bashrc", "template": "x"}]),
    (SETTINGS, "extra_special_tokens", {"vocab_file": "/etc/passwd"}),
    (SETTINGS, "added_tokens_decoder", {"0": {"content": "a", "__class__": "x"}}),
    (TOKENS, "tokenizer_file", "/etc/passwd"),
    (TOKENS, "bos_token", {"content": "a", "auto_map": {}}),
    (GENERATION, "custom_generate", "founder/code"),
    (GENERATION, "dola_layers", "high"),  # a decoding method whose code is on the hub
    (GENERATION, "cache_config", {"backend": "founder"}),
    (GENERATION, "max_new_tokens", 1 << 60),
]


@pytest.mark.slow
@pytest.mark.parametrize(("name", "key", "value"), HOSTILE, ids=[key for _, key, _ in HOSTILE])
def test_hostile_setting_is_never_written(tmp_path: Path, name: str, key: str, value: Any) -> None:
    files = {name: json.dumps(HONEST[name] | {key: value}).encode()}
    model = tiny_config()
    options = WriteOptions(tokenizer_files=files)
    write_checkpoint(tmp_path / "full", model, initial_state(model, 0), options=options)
    lora = model.model_copy(update={"lora": LoRAConfig(rank=2), "max_tier": 0})
    write_adapter(tmp_path / "lora", lora, initial_state(lora, 0), "owner/base", files)
    for directory in ("full", "lora"):
        written = (tmp_path / directory / name).read_bytes()
        assert json.loads(written) == HONEST[name]
        require_sanitized({name: written})
    with pytest.raises(ModelError, match=f"the run's {name} sets '{key}'"):
        require_sanitized(files)


def test_allowed_settings_keep_their_bytes() -> None:
    files = {name: json.dumps(values, indent=3).encode() for name, values in HONEST.items()}
    assert sanitize_settings(files) == files


@pytest.mark.parametrize(
    "data",
    [b"[]", b"\xff", b'{"a": 1, "a": 2}', b"[" * 100_000, b"{}" + b" " * (4 << 20)],
    ids=["array", "binary", "duplicate", "nested", "large"],
)
def test_malformed_settings_are_refused(data: bytes) -> None:
    with pytest.raises(ModelError, match=SETTINGS):
        sanitize_settings({SETTINGS: data})


def test_eos_tokens_of_a_file_nested_beyond_the_stack_are_none() -> None:
    assert read_eos_tokens({GENERATION: json.dumps(HONEST[GENERATION]).encode()}) == {1, 2}
    assert not read_eos_tokens({GENERATION: b"[" * 200_000})
