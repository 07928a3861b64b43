"""The allowlist for the settings files beside a checkpoint: tokenizer and generation settings.

`transformers` passes their keys on as keyword arguments, so a key can name code (`auto_map`,
`custom_generate`, `tokenizer_class`) or any file (`vocab_file`). A run's founder writes these
files, and every peer copies them into its checkpoints: only the keys below are copied. The other
files of a tokenizer are plain data.
"""

import json
from collections.abc import Mapping
from functools import cache
from typing import Annotated, Any, Literal

from pydantic import ConfigDict, Field, TypeAdapter, ValidationError, with_config
from typing_extensions import TypedDict

from psyche_p2p.common.errors import ModelError
from psyche_p2p.model.spec.json_file import parse_json_object

GENERATION_FILE = "generation_config.json"
TOKENIZER_SETTINGS = "tokenizer_config.json"
SPECIAL_TOKENS = "special_tokens_map.json"
MAX_SETTINGS_BYTES = 4 << 20  # Gemma 3 lists its added tokens in 1.2 MB


def _json_object(keys: Mapping[str, Any]) -> Any:
    """Return the pydantic type of a JSON object that has some of these keys and no others."""
    typed_dict: Any = TypedDict
    strict = with_config(ConfigDict(extra="forbid", strict=True))
    return strict(typed_dict("Object", dict(keys), total=False))


_Text = Annotated[str, Field(max_length=1024)]
_TokenId = Annotated[int, Field(ge=-1, le=1 << 24)]
_TokenIds = Annotated[list[_TokenId], Field(max_length=1024)]
_Length = Annotated[int, Field(ge=0, le=1 << 24)]
_Number = Annotated[float, Field(ge=0, le=100, allow_inf_nan=False)]
_Side = Literal["left", "right"]
_AddedToken: Any = _json_object(
    {"content": _Text, "__type": Literal["AddedToken"]}
    | dict.fromkeys(("lstrip", "rstrip", "normalized", "single_word", "special"), bool)
)
_Token: Any = _Text | _AddedToken
_NamedTemplate: Any = _json_object(
    # the name becomes a file name when transformers saves the tokenizer
    {"name": Annotated[str, Field(pattern=r"^[a-z_]{1,32}$")], "template": str}
)
_TokenizerClass = Literal[
    "PreTrainedTokenizerFast",
    "TokenizersBackend",
    "GPT2Tokenizer",
    "GPT2TokenizerFast",
    "GPTNeoXTokenizer",
    "GPTNeoXTokenizerFast",
    "GemmaTokenizer",
    "GemmaTokenizerFast",
    "LlamaTokenizer",
    "LlamaTokenizerFast",
    "Qwen2Tokenizer",
    "Qwen2TokenizerFast",
]
NAMED_TOKENS = tuple(
    f"{role}_token"
    for role in ("bos", "eos", "unk", "sep", "pad", "cls", "mask", "boi", "eoi", "image")
)
_TOKENS: dict[str, Any] = {
    **dict.fromkeys(NAMED_TOKENS, _Token),
    "additional_special_tokens": list[_Token],
    "extra_special_tokens": list[_Token] | _json_object(dict.fromkeys(NAMED_TOKENS, _Token)),
}
_ALLOWED: Mapping[str, Mapping[str, Any]] = {
    SPECIAL_TOKENS: _TOKENS,
    TOKENIZER_SETTINGS: {
        **_TOKENS,
        "tokenizer_class": _TokenizerClass,
        "chat_template": str | list[_NamedTemplate],
        "added_tokens_decoder": dict[Annotated[str, Field(pattern=r"^[0-9]{1,8}$")], _AddedToken],
        "model_max_length": Annotated[int, Field(ge=1, le=1 << 128)],  # 1e30 means "no limit"
        "model_input_names": list[Literal["input_ids", "attention_mask", "token_type_ids"]],
        "padding_side": _Side,
        "truncation_side": _Side,
        "errors": Literal["strict", "replace", "ignore"],
        **dict.fromkeys(("add_bos_token", "add_eos_token", "add_prefix_space", "legacy"), bool),
        **dict.fromkeys(("clean_up_tokenization_spaces", "split_special_tokens"), bool),
        **dict.fromkeys(("spaces_between_special_tokens", "use_default_system_prompt"), bool),
    },
    GENERATION_FILE: {
        "transformers_version": Annotated[str, Field(pattern=r"^[0-9][0-9a-z.+]{0,31}$")],
        "bos_token_id": _TokenId,
        "pad_token_id": _TokenId,
        "eos_token_id": _TokenId | _TokenIds,
        **dict.fromkeys(("max_length", "max_new_tokens", "top_k"), _Length),
        **dict.fromkeys(("temperature", "top_p", "min_p", "repetition_penalty"), _Number),
        **dict.fromkeys(("_from_model_config", "do_sample", "use_cache"), bool),
        **dict.fromkeys(("output_attentions", "output_hidden_states"), bool),
    },
}


def read_settings(files: Mapping[str, bytes], name: str) -> dict[str, Any]:
    """Return the allowed keys of one settings file; none if `files` does not have it.

    Raises:
        ModelError: The file is too large, or is not a JSON object.
    """
    settings = _parse(name, files.get(name, b"{}"))
    return {key: value for key, value in settings.items() if _is_allowed(name, key, value)}


def sanitize_settings(files: Mapping[str, bytes]) -> dict[str, bytes]:
    """Return a tokenizer's files with every key removed that is not on the allowlist.

    A file with nothing to remove keeps its bytes, and so the hash that a run pins.

    Raises:
        ModelError: A settings file is too large, or is not a JSON object.
    """
    sanitized = dict(files)
    for name in files.keys() & _ALLOWED.keys():
        allowed = read_settings(files, name)
        if len(allowed) < len(_parse(name, files[name])):
            sanitized[name] = json.dumps(allowed, separators=(",", ":")).encode()
    return sanitized


def require_sanitized(files: Mapping[str, bytes]) -> None:
    """Refuse a run's tokenizer files if they have a key that `run create` would have removed.

    Raises:
        ModelError: A settings file has such a key, is too large, or is not a JSON object.
    """
    for name in sorted(files.keys() & _ALLOWED.keys()):
        for key, value in _parse(name, files[name]).items():
            if not _is_allowed(name, key, value):
                raise ModelError(
                    f"the run's {name} sets {key[:60]!r}, whose name or value is not allowed",
                    "do not join this run; its founder can create it again with `run create`",
                )


def _parse(name: str, data: bytes) -> dict[str, Any]:
    if len(data) > MAX_SETTINGS_BYTES:
        raise ModelError(f"{name} is larger than {MAX_SETTINGS_BYTES} bytes", "use another model")
    return parse_json_object(data, name)


def _is_allowed(name: str, key: str, value: Any) -> bool:
    if key not in _ALLOWED[name]:
        return False
    try:
        _validator(name, key).validate_python(value)
    except ValidationError:
        return False
    return True


@cache
def _validator(name: str, key: str) -> TypeAdapter[Any]:
    return TypeAdapter(_ALLOWED[name][key] | None, config=ConfigDict(strict=True))
