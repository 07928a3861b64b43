"""The meaning of a dataset's columns: TRL's conventions, and a few common ones beside them.

| columns | are |
|---|---|
| `text` | a document |
| `chosen`, `rejected`, perhaps `prompt` | a preference pair, of text or of messages |
| `messages`, or ShareGPT's `conversations` | a chat, whose assistant turns are trained |
| `prompt`, `completion` | text or messages, of which the completion is trained |
| `question` and `answer`, `instruction` and `output`, ... | a chat of one turn |
"""

import json
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from enum import Enum, auto
from typing import Any, NamedTuple

from psyche_p2p.data.prepare.formats import InputError
from psyche_p2p.model.spec.tokenizer_settings import NAMED_TOKENS

TEXT_FIELD = "text"
NO_FIELD = (
    "name the column `text`, use `question` and `answer` for chats, or choose one with --field"
)
_SYSTEM_COLUMNS = ("system", "system_prompt")
_KWARGS = "chat_template_kwargs"
EXTRA_COLUMNS = (*_SYSTEM_COLUMNS, "tools", _KWARGS, "label", "prompt", "question", "instruction")
"""Columns that are read beside those that `choose_keys` returns."""
_PAIR = ("chosen", "rejected")
_COMPLETION = ("prompt", "completion")
_CHATS = (("messages",), ("conversations",))
_INSTRUCTIONS = (("instruction", "output"), ("instruction", "response"))
_QUESTIONS = (
    ("prompt", "response"),
    ("question", "answer"),
    ("question", "response"),
    ("input", "output"),
)
_LAYOUTS = (_PAIR, *_CHATS, *_INSTRUCTIONS, _COMPLETION, *_QUESTIONS)
"""The known sets of columns. If a record has several of them, the first in this order is used."""
_SPEAKERS = {"human": "user"} | dict.fromkeys(("gpt", "chatgpt", "bing", "bard"), "assistant")
"""The roles of ShareGPT's speakers."""
_MAX_METADATA_CHARACTERS = 200
_RESERVED_KWARGS = (
    *("messages", "conversations", "tools", "chat_template", *NAMED_TOKENS),
    *("add_generation_prompt", "continue_final_message", "return_assistant_tokens_mask"),
)
"""The variables and arguments of a rendering that follow from the row and the model."""
Messages = list[dict[str, Any]]


class Content(Enum):
    """What the records of a dataset are read as."""

    TEXT = auto()
    CHAT = auto()
    """An `Example` with one reply."""
    PAIR = auto()
    """An `Example` with a chosen and a rejected reply."""
    PROMPT = auto()
    """A prompt to sample from, with all columns of its row (`prompts.py`)."""


class Example(NamedTuple):
    """A prompt that is not trained on, and its reply, or the chosen and the rejected one.

    All are text, or all are messages. A whole chat is the reply to an empty prompt.
    """

    prompt: Any
    replies: list[Any]
    tools: Any = None
    kwargs: dict[str, Any] | None = None


def choose_keys(available: Collection[str], wanted: str) -> tuple[str, ...]:
    """Return the columns that hold a record's content; empty if there are none."""
    if wanted in available:
        return (wanted,)
    if wanted != TEXT_FIELD:  # nothing is guessed in place of a column that the user has named
        return ()
    keys = next((keys for keys in _LAYOUTS if all(key in available for key in keys)), ())
    if keys in _INSTRUCTIONS:  # an instruction may come with a text to work on
        for context in ("input", "context"):
            if context in available:
                return (*keys, context)
    return keys


def read_record(record: Any, place: str, field: str) -> str | Example:
    """Return a record's document or example, or raise InputError."""
    if isinstance(record, str):
        return record
    keys = choose_keys(record, field) if isinstance(record, dict) else (field,)
    if not keys:
        cause = f"{place}: the record has no {field!r}; found {', '.join(map(repr, record))}"
        raise InputError(cause[:300], NO_FIELD)
    values = [_parse_cell(record[key], key) for key in keys] if isinstance(record, dict) else [None]
    if len(keys) == 1 and isinstance(values[0], str):
        return values[0]
    if keys == _COMPLETION and isinstance(record.get("label"), bool | int | str):
        raise InputError(
            f"{place}: `label` marks completions as good or bad, as for KTO, which is unsupported",
            "keep only the good rows, without that column",
        )
    is_incomplete = None in values[:2]  # a third value, an instruction's context, may be missing
    example = None if is_incomplete else _make_example(record, keys, values)
    if example is None:
        raise InputError(f"{place}: {' or '.join(map(repr, keys))} is not text", NO_FIELD)
    return example._replace(**read_variables(record, place))


def read_variables(record: Mapping[str, Any], place: str) -> dict[str, Any]:
    """Return a row's `tools` and `kwargs` for the chat template; each is None if it is empty."""
    return {
        "tools": _parse_cell(record.get("tools"), "tools") or None,
        "kwargs": read_template_kwargs(record.get(_KWARGS), f"{place}: `{_KWARGS}`") or None,
    }


def read_template_kwargs(given: Any, name: str = "--chat-template-kwargs") -> dict[str, Any]:
    """Validate TRL's `chat_template_kwargs`: None, a dict or its JSON. Errors call it `name`."""
    if not given:
        return {}
    try:
        kwargs = json.loads(given) if isinstance(given, str) else given
        json.dumps(kwargs, allow_nan=False)
    except TypeError, ValueError, RecursionError:
        kwargs = None
    if not isinstance(kwargs, dict):
        raise InputError(f"{name} is not a JSON object", 'write it as {"enable_thinking": false}')
    for key in kwargs:
        if key in _RESERVED_KWARGS or not key.isidentifier():
            raise InputError(f"{name} cannot set {key[:60]!r}", "remove that key")
    # Parquet gives every row the keys of all rows, with None for those that it lacks.
    return {key: value for key, value in kwargs.items() if value is not None}


def read_metadata(record: Mapping[str, Any], field: str) -> dict[str, Any]:
    """Return the numbers and short texts beside a record's content, such as an id or a language."""
    content = choose_keys(record, field)
    return {
        key: value
        for key, value in record.items()
        if key not in content
        and isinstance(value, str | int | float)
        and len(str(value)) <= _MAX_METADATA_CHARACTERS
    }


def _make_example(record: Mapping[str, Any], keys: tuple[str, ...], values: Any) -> Example | None:
    """Make an example of the values of `keys`; None unless they are all text or all messages."""
    prompt: Any
    if len(keys) == 1:  # a whole chat
        prompt, replies = [], values
    elif keys == _PAIR:
        prompt, replies = _find_prompt(record, *values)
    elif keys == _COMPLETION or isinstance(values[0], list):
        prompt, replies = values[0], [values[1]]
    else:
        asked, answer, *context = values
        question = "\n\n".join(str(text) for text in (asked, *context) if text)
        prompt, replies = _ask(question, answer)
    if all(isinstance(part, str) for part in (prompt, *replies)):
        return Example(prompt, replies)
    turns: list[Any] = [read_turns(part) for part in (prompt, *replies)]
    if None in turns:
        return None
    prompt, *replies = turns
    system = next((record[key] for key in _SYSTEM_COLUMNS if record.get(key)), None)
    if system is not None:
        first = {"role": "system", "content": str(system)}
        chat = [*prompt, *replies[0]]
        if chat[:1] != [first]:  # some datasets repeat the system column among the messages
            prompt = [first, *prompt]
    return Example(prompt, replies)


def _find_prompt(record: Mapping[str, Any], chosen: Any, rejected: Any) -> tuple[Any, list[Any]]:
    """Return a pair's prompt and its two replies.

    If no column holds the prompt, it is the prefix that the replies share.
    """
    prompt = _parse_cell(record.get("prompt"), "prompt")
    if prompt and type(prompt) is type(chosen):
        return prompt, [chosen, rejected]
    if not isinstance(chosen, str | list) or type(chosen) is not type(rejected):
        return None, []
    question = prompt or record.get("question") or record.get("instruction")
    if question and isinstance(chosen, str):
        return _ask(question, chosen, rejected)
    shared = count_common_prefix(chosen[:-1], rejected[:-1])  # neither reply may become empty
    if not shared:
        is_asked = isinstance(question, str) and question
        asked = _ask(question)[0] if is_asked else None
        return asked, [chosen, rejected]
    if chosen[shared - 1] == " ":  # a word's token begins with its space
        shared -= 1
    return chosen[:shared], [chosen[shared:], rejected[shared:]]


def count_common_prefix(first: Sequence[Any], other: Sequence[Any]) -> int:
    """Count the characters or messages with which two sequences both begin."""
    if other[: len(first)] == first:  # the usual case, without a loop in Python
        return len(first)
    pairs = enumerate(zip(first, other, strict=False))
    return next((at for at, (a, b) in pairs if a != b), min(len(first), len(other)))


def _ask(question: Any, *answers: Any) -> tuple[Any, list[Any]]:
    """Return a question and its answers as messages."""
    asked = question if isinstance(question, list) else [{"role": "user", "content": question}]
    return asked, [[{"role": "assistant", "content": str(answer)}] for answer in answers]


def _parse_cell(value: Any, key: str) -> Any:
    """Decode the JSON in which a table holds messages or tools."""
    if isinstance(value, str) and key != TEXT_FIELD and value.startswith("["):
        with suppress(ValueError, RecursionError):
            parsed = json.loads(value)
            return parsed if key == "tools" or read_turns(parsed) else value
    return value


def read_turns(turns: Any) -> Messages | None:
    """Return a list of messages, or of ShareGPT's turns, as messages; None for anything else."""
    if not isinstance(turns, list) or not all(isinstance(turn, dict) for turn in turns):
        return None
    messages = [_read_turn(turn) for turn in turns]
    return messages if all("role" in message for message in messages) else None


def _read_turn(turn: dict[str, Any]) -> dict[str, Any]:
    # Parquet gives every message the keys of all messages, with None for those that it lacks.
    if "from" not in turn:
        return {key: value for key, value in turn.items() if value is not None or key == "content"}
    speaker = str(turn["from"])
    return {"role": _SPEAKERS.get(speaker, speaker), "content": str(turn.get("value", ""))}
