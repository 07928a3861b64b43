"""Encoders from text to token ids: one token per byte, or a model's tokenizer.

Chats get a completion-only loss mask: every token outside the assistant's turns is returned as
`~token`, which is negative. The pieces that are encoded come from `documents.py`.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from functools import cached_property
from itertools import chain, groupby, islice
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import numpy as np
import numpy.typing as npt

from psyche_p2p.common.errors import DataError
from psyche_p2p.common.files import storage_error
from psyche_p2p.common.text import is_printable, make_printable
from psyche_p2p.crypto.hashing import hash_bytes, hash_parts
from psyche_p2p.data.prepare.documents import Piece
from psyche_p2p.data.prepare.formats import InputError
from psyche_p2p.data.prepare.records import Content, Example, Messages, count_common_prefix
from psyche_p2p.data.prepare.template_sandbox import TemplateFailed, render_template
from psyche_p2p.data.samples import without_prediction
from psyche_p2p.model.spec.packing import mark_begin, to_ids
from psyche_p2p.model.spec.tokenizer_files import TEMPLATE_FILE, read_tokenizer_files
from psyche_p2p.model.spec.tokenizer_settings import (
    NAMED_TOKENS,
    SPECIAL_TOKENS,
    TOKENIZER_SETTINGS,
    read_settings,
)

_BYTE_VALUES = 256
_KNOWN_SEPARATORS = ("<|endoftext|>", "<|end_of_text|>", "</s>", "<eos>", "<|im_end|>")
_TEMPLATE_FILES = (TEMPLATE_FILE, TOKENIZER_SETTINGS)
_SHOWN = 120
"""The number of characters of a chat that an error message quotes."""
_SAMPLE_SPANS = 4
_SPAN_CHARACTERS = 240
Ids = npt.NDArray[np.int64]


class Encoder(Protocol):
    """A tokenizer of pieces; the separator, if there is one, follows every document."""

    @property
    def vocab_size(self) -> int: ...

    @property
    def separator(self) -> str: ...

    @property
    def digest(self) -> bytes:
        """A hash of everything that determines the tokens of a text."""

    @property
    def source(self) -> bytes:
        """The tokenizer.json to store with the dataset; empty if there is none."""

    def encode(self, pieces: Sequence[Piece]) -> Ids: ...


class ByteEncoder:
    """One token per byte, with a zero byte after every document, like the built-in corpus."""

    vocab_size = _BYTE_VALUES
    separator = "\\0"
    digest = hash_parts("data encoder", b"bytes")
    source = b""

    def encode(self, pieces: Sequence[Piece]) -> Ids:
        if any(piece.content is not Content.TEXT for piece in pieces):
            raise InputError("a chat needs a model's template", "give --tokenizer, not --bytes")
        data = b"".join(part for piece in pieces for part in self._with_separator(piece))
        return np.frombuffer(data, dtype=np.uint8).astype(np.int64)

    @staticmethod
    def _with_separator(piece: Piece) -> tuple[bytes, ...]:
        return (piece.data, b"\0") if piece.ends_document else (piece.data,)


class TokenizerEncoder:
    """A Hugging Face `tokenizer.json`, run by the `tokenizers` library on all cores."""

    def __init__(
        self, tokenizer: Any, source: bytes, separator: str, template: ChatTemplate
    ) -> None:
        self._tokenizer = tokenizer
        self._template = template
        self._end = template.eos_token or separator
        self.source = source
        self.separator = separator
        self.vocab_size: int = _largest_id(tokenizer) + 1
        self.digest = hash_parts(
            "data encoder", hash_bytes(source), separator.encode(), template.digest
        )
        self._separator_ids = [tokenizer.token_to_id(separator)] if separator else []

    def encode(self, pieces: Sequence[Piece]) -> Ids:
        return np.concatenate(self.encode_apart(pieces))

    def encode_apart(self, pieces: Sequence[Piece]) -> list[Ids]:
        """Encode pieces into separate arrays: one per chat, pair or run of text."""
        parts: list[Ids] = [np.empty(0, np.int64)]
        for content, group in groupby(pieces, key=lambda piece: piece.content):
            encode = self._encode_text if content is Content.TEXT else self._encode_chats
            parts += encode(list(group))
        return parts

    def encode_prompt(self, prompt: Any) -> Ids:
        """Encode text, or messages with the template's generation prompt, as TRL does."""
        is_plain = isinstance(prompt, str)
        text = prompt if is_plain else self._template.ask(prompt)
        return np.array(self._tokenizer.encode(text, add_special_tokens=is_plain).ids, np.int64)

    def _encode_text(self, pieces: Sequence[Piece]) -> Iterator[Ids]:
        texts = [piece.data.decode() for piece in pieces]
        encodings = self._tokenizer.encode_batch_fast(texts, add_special_tokens=False)
        parts: list[Sequence[int]] = []
        for piece, encoding in zip(pieces, encodings, strict=True):
            parts += [encoding.ids, self._separator_ids if piece.ends_document else ()]
        yield np.fromiter(chain.from_iterable(parts), np.int64, count=sum(map(len, parts)))

    def _encode_chats(self, pieces: Sequence[Piece]) -> Iterator[Ids]:
        """Encode chats with their loss mask; the template ends each, so no separator follows."""
        for piece in pieces:
            example = Example(*json.loads(piece.data))
            written = [list(self._write(example, reply)) for reply in example.replies]
            is_plain = isinstance(example.prompt, str)
            if piece.content is not Content.PAIR:
                yield from (self._encode_chat(chat, is_plain=is_plain) for chat in written[0])
            elif all(written):
                # The chosen and the rejected chat are one array, so that they share a sample.
                both = [self._encode_chat(chats[-1], is_plain=is_plain) for chats in written]
                yield np.concatenate(both)

    def _write(self, example: Example, reply: Any) -> Iterator[Chat]:
        if isinstance(reply, str):  # as in TRL: no template, and the end token is trained
            text = example.prompt + reply.removesuffix(self._end) + self._end
            yield Chat(text, ((len(example.prompt), len(text)),))
        else:
            messages = [*example.prompt, *reply]
            yield from self._template.write(messages, len(example.prompt), example.tools)

    def _encode_chat(self, chat: Chat, *, is_plain: bool) -> Ids:
        """Encode a chat as one document, in which a token is trained if it ends in an answer.

        Only plain text gets the tokenizer's special tokens: a template writes its own.
        """
        encoding = self._tokenizer.encode(chat.text, add_special_tokens=is_plain)
        ids = np.array(encoding.ids or [0], dtype=np.int64)
        ends = np.array([end for _, end in encoding.offsets] or [0])
        is_answer = np.zeros(len(ids), dtype=bool)
        for begin, end in chat.answers:
            is_answer |= (begin < ends) & (ends <= end)
        ids = np.where(is_answer, ids, without_prediction(ids))
        ids[0] = mark_begin(ids[0])
        return ids


class Chat(NamedTuple):
    """A rendered conversation, and the character spans of the assistant's turns."""

    text: str
    answers: tuple[tuple[int, int], ...]


class ChatTemplate:
    """The chat template in a model's directory, rendered in a sandbox."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    @property
    def digest(self) -> bytes:
        """A hash of the files that may hold the template."""
        paths = [self._folder / name for name in _TEMPLATE_FILES]
        return hash_parts("chat template", *(path.read_bytes() for path in paths if path.exists()))

    @property
    def eos_token(self) -> str:
        return _read_eos_token(self._folder)

    def write(self, messages: Messages, first: int = 0, tools: Any = None) -> Iterator[Chat]:
        """Render a conversation up to its last assistant turn.

        The assistant turns from message number `first` on are the answers, which are trained.
        Some templates render earlier turns differently from the last (without their reasoning).
        Each such turn then ends its own `Chat`, so that training matches inference.
        """
        done = ""  # the text up to the end of the last answer
        answers: list[tuple[int, int]] = []
        for number, message in enumerate(messages):
            if message["role"] != "assistant" or number < first:
                continue
            prompt = self._render(messages[:number], tools, add_generation_prompt=True)
            answered = self._render(messages[: number + 1], tools, add_generation_prompt=False)
            if not answered.startswith(done):
                yield Chat(done, tuple(answers))
                answers = []
            answers.append((count_common_prefix(prompt, answered), len(answered)))
            done = answered
        if done:
            yield Chat(done, tuple(answers))

    def ask(self, messages: list[dict[str, Any]]) -> str:
        """Render messages followed by the generation prompt."""
        return self._render(messages, add_generation_prompt=True)

    def answer(self, words: str, answer: str) -> str:
        """Render a complete single-turn conversation."""
        messages = [{"role": "user", "content": words}, {"role": "assistant", "content": answer}]
        return self._render(messages, add_generation_prompt=False)

    def _render(self, messages: Messages, tools: Any = None, *, add_generation_prompt: bool) -> str:
        if not messages:  # the model speaks first
            return ""
        try:
            template, tokens = self._source
            variables = tokens | {"add_generation_prompt": add_generation_prompt}
            _require_tool_support(template, messages, tools)
            return render_template(template, messages, variables | {"tools": tools})
        except TemplateFailed as error:
            reason = "".join(filter(is_printable, str(error).partition("\n")[0]))
            cause = f"the model's chat template cannot write {str(messages)[:_SHOWN]}: {reason}"
            cure = "fix the chat; or take a model made for chats, often named -Instruct or -it"
            raise DataError(cause[:400], cure) from error

    @cached_property
    def _source(self) -> tuple[str, dict[str, Any]]:
        """The template and the special tokens that it can name, found as transformers does."""
        files = read_tokenizer_files(self._folder)
        settings = read_settings(files, TOKENIZER_SETTINGS)
        legacy = read_settings(files, SPECIAL_TOKENS)
        own_file = files.get(TEMPLATE_FILE, b"").decode(errors="replace")
        template = own_file or settings.get("chat_template")
        if isinstance(template, list):
            template = {item.get("name"): item.get("template") for item in template}.get("default")
        if not template:
            raise TemplateFailed("the model has no chat template")
        # special_tokens_map.json (`legacy`) overrides the settings only if they are in the older
        # format, which has no `added_tokens_decoder`. The right operand of `|` wins.
        named = legacy | settings if "added_tokens_decoder" in settings else settings | legacy
        tokens = {name: named[name] for name in NAMED_TOKENS if named.get(name)}
        return template, {
            name: token.get("content", "") if isinstance(token, dict) else token
            for name, token in tokens.items()
        }


def _require_tool_support(template: str, messages: Messages, tools: Any) -> None:
    """Refuse tools and tool calls that the template would silently drop, or fail on obscurely."""
    has_calls = any(message.get("tool_calls") for message in messages)
    if (has_calls and "tool_calls" not in template) or (tools and "tools" not in template):
        raise InputError(
            "the data has tools or tool calls, which the model's chat template cannot write",
            "take a model that is made for tools, or remove those rows",
        )


def load_encoder(path: Path, separator: str | None) -> TokenizerEncoder:
    """Load a tokenizer.json as an encoder; a `separator` of None is auto-detected."""
    tokenizer = load_tokenizer(path)
    chosen = _choose_separator(tokenizer, path.parent, separator)
    return TokenizerEncoder(tokenizer, path.read_bytes(), chosen, ChatTemplate(path.parent))


def find_bos_token(path: Path) -> int:
    """Return the tokenizer's BOS token; 0 if it prepends no token or more than one."""
    ids = load_tokenizer(path).encode("").ids
    return int(ids[0]) if len(ids) == 1 else 0


def find_answer_end(path: Path) -> int | None:
    """Return the special token that the chat template puts after an assistant turn, or None."""
    tokenizer = load_tokenizer(path)
    _, _, rest = ChatTemplate(path.parent).answer("no?", "yes").rpartition("yes")
    after = tokenizer.encode(rest, add_special_tokens=False).ids
    token = tokenizer.get_added_tokens_decoder().get(after[0]) if after else None
    return int(after[0]) if token is not None and token.special else None


def render_sample(path: Path, sample: Ids) -> str:
    """Render the beginning of a training sample with a tokenizer, marking its loss mask."""
    tokenizer = load_tokenizer(path)
    lines = ["a sample; only the `trained` parts count in the loss:"]
    spans = groupby(sample[:-1].tolist(), key=lambda token: token >= 0)
    for is_trained, span in islice(spans, _SAMPLE_SPANS):
        ids = [to_ids(token) for token in span]
        if any(ids):  # not padding
            text = tokenizer.decode(ids, skip_special_tokens=False).replace("\n", "\\n")
            if len(text) > _SPAN_CHARACTERS:
                text = f"{text[: _SPAN_CHARACTERS // 2]} ... {text[-_SPAN_CHARACTERS // 2 :]}"
            lines.append(f"  {'trained' if is_trained else ' masked'} | {make_printable(text)}")
    return "\n".join(lines)


def load_tokenizer(path: Path) -> Any:
    """Load a `tokenizers.Tokenizer` with truncation and padding disabled."""
    try:
        source = path.read_bytes()
    except (OSError, ValueError) as error:
        raise storage_error("cannot read the tokenizer", path, error) from error
    return parse_tokenizer(source, str(path))


def parse_tokenizer(source: bytes, name: str) -> Any:
    """Parse the content of the tokenizer.json that errors call `name`."""
    import tokenizers  # only commands that deal with text need it

    try:
        json.loads(source)
        tokenizer = tokenizers.Tokenizer.from_str(source.decode())
    except Exception as error:  # tokenizers raises plain Exception
        cause = f"{name!r} is not a tokenizer: {str(error)[:120]}"
        raise DataError(cause, "give a model's tokenizer.json") from error
    tokenizer.no_truncation()
    tokenizer.no_padding()
    return tokenizer


def _largest_id(tokenizer: Any) -> int:
    return max(tokenizer.get_vocab(with_added_tokens=True).values(), default=0)


def _choose_separator(tokenizer: Any, folder: Path, wanted: str | None) -> str:
    if wanted is None:
        names = (*_KNOWN_SEPARATORS, _read_eos_token(folder))
        known = [name for name in names if tokenizer.token_to_id(name) is not None]
        if not known:
            cause = "the tokenizer has none of the usual tokens for the end of a document"
            raise DataError(cause, "name its own with --separator, or --separator '' for none")
        return known[0]
    if wanted and tokenizer.token_to_id(wanted) is None:
        cause = f"the tokenizer has no token {wanted!r}"
        raise DataError(cause, "name one it has with --separator, or --separator '' for none")
    return wanted


def _read_eos_token(folder: Path) -> str:
    """Return the EOS token named in the tokenizer settings, or ''."""
    try:
        end = json.loads((folder / TOKENIZER_SETTINGS).read_bytes()).get("eos_token")
    except (OSError, ValueError, AttributeError):
        return ""
    return str(end.get("content") if isinstance(end, dict) else end or "")
