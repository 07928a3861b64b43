"""Pieces of text to tokens: a byte each, or by a model's own tokenizer.

Of a chat only the answers are to be learned. Everything else in it is there as `~token`, which a
trainer reads and does not predict.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from functools import cached_property
from itertools import chain, groupby
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import numpy as np
import numpy.typing as npt

from psyche_p2p.data.prepare.documents import Piece
from psyche_p2p.data.prepare.template_sandbox import TemplateFailed, render_template
from psyche_p2p.data.samples import without_prediction
from psyche_p2p.errors import DataError
from psyche_p2p.files import storage_error
from psyche_p2p.hashing import hash_bytes, hash_parts
from psyche_p2p.model.spec.tokenizer_files import TEMPLATE_FILE, read_companions
from psyche_p2p.model.spec.tokenizer_settings import (
    NAMED_TOKENS,
    SPECIAL_TOKENS,
    TOKENIZER_SETTINGS,
    read_settings,
)
from psyche_p2p.text import is_printable

_BYTE_VALUES = 256
_KNOWN_SEPARATORS = ("<|endoftext|>", "<|end_of_text|>", "</s>", "<eos>", "<|im_end|>")
_TEMPLATE_FILES = (TEMPLATE_FILE, TOKENIZER_SETTINGS)
_SHOWN = 120
Ids = npt.NDArray[np.int64]


class Encoder(Protocol):
    """Makes tokens of pieces; the separator, if there is one, follows every document."""

    @property
    def vocab_size(self) -> int: ...

    @property
    def separator(self) -> str: ...

    @property
    def digest(self) -> bytes:
        """What decides the tokens of a text: the same digest, the same tokens."""

    @property
    def source(self) -> bytes:
        """The tokenizer's own file, for whoever gets the tokens; empty if there is none."""

    def encode(self, pieces: Sequence[Piece]) -> Ids: ...


class ByteEncoder:
    """A token a byte, a zero byte after every document: what `builtin` does too."""

    vocab_size = _BYTE_VALUES
    separator = "\\0"
    digest = hash_parts("data encoder", b"bytes")
    source = b""

    def encode(self, pieces: Sequence[Piece]) -> Ids:
        if any(piece.is_chat for piece in pieces):
            raise DataError("a chat needs a model's template", "give --tokenizer, not --bytes")
        data = b"".join(part for piece in pieces for part in self._with_separator(piece))
        return np.frombuffer(data, dtype=np.uint8).astype(np.int64)

    @staticmethod
    def _with_separator(piece: Piece) -> tuple[bytes, ...]:
        return (piece.data, b"\0") if piece.ends_document else (piece.data,)


class TokenizerEncoder:
    """A `tokenizer.json` of Hugging Face, run by their library on all cores."""

    def __init__(
        self, tokenizer: Any, source: bytes, separator: str, template: ChatTemplate
    ) -> None:
        self._tokenizer = tokenizer
        self._template = template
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
        """The same in parts, of which each chat is one."""
        parts: list[Ids] = [np.empty(0, np.int64)]
        for is_chat, group in groupby(pieces, key=lambda piece: piece.is_chat):
            encode = self._encode_chats if is_chat else self._encode_text
            parts += encode(list(group))
        return parts

    def _encode_text(self, pieces: Sequence[Piece]) -> Iterator[Ids]:
        texts = [piece.data.decode() for piece in pieces]
        encodings = self._tokenizer.encode_batch_fast(texts, add_special_tokens=False)
        parts: list[Sequence[int]] = []
        for piece, encoding in zip(pieces, encodings, strict=True):
            parts += [encoding.ids, self._separator_ids if piece.ends_document else ()]
        yield np.fromiter(chain.from_iterable(parts), np.int64, count=sum(map(len, parts)))

    def _encode_chats(self, pieces: Sequence[Piece]) -> Iterator[Ids]:
        """The template says where a chat ends, so no separator follows."""
        chats = [chat for piece in pieces for chat in self._template.write(json.loads(piece.data))]
        texts = [chat.text for chat in chats]
        encodings = self._tokenizer.encode_batch(texts, add_special_tokens=False)
        for chat, encoding in zip(chats, encodings, strict=True):
            ids = np.array(encoding.ids, dtype=np.int64)
            ends = np.array([end for _, end in encoding.offsets])
            is_answer = np.zeros(len(ids), dtype=bool)
            for begin, end in chat.answers:
                is_answer |= (begin < ends) & (ends <= end)
            yield np.where(is_answer, ids, without_prediction(ids))


class Chat(NamedTuple):
    """A conversation as the model reads it, and from where to where it is the model's own words."""

    text: str
    answers: tuple[tuple[int, int], ...]


class ChatTemplate:
    """How a model wants conversations written: the template in its folder, run in a sandbox."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    @property
    def digest(self) -> bytes:
        """Changes with the files that a template may be in."""
        paths = [self._folder / name for name in _TEMPLATE_FILES]
        return hash_parts("chat template", *(path.read_bytes() for path in paths if path.exists()))

    def write(self, messages: list[dict[str, Any]]) -> Iterator[Chat]:
        """The conversation up to its last answer.

        Some templates write an earlier answer otherwise than the last one (without its thoughts).
        Each answer is then the end of a text of its own, as the model will meet it.
        """
        done = ""
        answers: list[tuple[int, int]] = []
        for number, message in enumerate(messages):
            if message["role"] != "assistant":
                continue
            asked = self._render(messages[:number], add_generation_prompt=True)
            answered = self._render(messages[: number + 1], add_generation_prompt=False)
            if not answered.startswith(done):
                yield Chat(done, tuple(answers))
                answers = []
            answers.append((_count_same(asked, answered), len(answered)))
            done = answered
        if done:
            yield Chat(done, tuple(answers))

    def ask(self, messages: list[dict[str, Any]]) -> str:
        """What a model reads that is to answer the last of these."""
        return self._render(messages, add_generation_prompt=True)

    def answer(self, words: str, answer: str) -> str:
        """A whole conversation of one question."""
        messages = [{"role": "user", "content": words}, {"role": "assistant", "content": answer}]
        return self._render(messages, add_generation_prompt=False)

    def _render(self, messages: list[dict[str, Any]], *, add_generation_prompt: bool) -> str:
        if not messages:  # the model speaks first
            return ""
        try:
            template, tokens = self._source
            variables = tokens | {"add_generation_prompt": add_generation_prompt}
            return render_template(template, messages, variables)
        except TemplateFailed as error:
            reason = "".join(filter(is_printable, str(error).partition("\n")[0]))
            cause = f"the model's chat template cannot write {str(messages)[:_SHOWN]}: {reason}"
            cure = "fix the chat; or take a model made for chats, often named -Instruct or -it"
            raise DataError(cause[:400], cure) from error

    @cached_property
    def _source(self) -> tuple[str, dict[str, Any]]:
        """The template and the special tokens that it can name, found as transformers does."""
        files = read_companions(self._folder)
        settings, legacy = (
            read_settings(files, name) for name in (TOKENIZER_SETTINGS, SPECIAL_TOKENS)
        )
        own_file = files.get(TEMPLATE_FILE, b"").decode(errors="replace")
        template = own_file or settings.get("chat_template")
        if isinstance(template, list):
            template = {item.get("name"): item.get("template") for item in template}.get("default")
        if not template:
            raise TemplateFailed("the model has no chat template")
        named = legacy | settings if "added_tokens_decoder" in settings else settings | legacy
        tokens = {name: named[name] for name in NAMED_TOKENS if named.get(name)}
        return template, {
            name: token.get("content", "") if isinstance(token, dict) else token
            for name, token in tokens.items()
        }


def load_encoder(path: Path, separator: str | None) -> TokenizerEncoder:
    """The tokenizer in a file; `separator` is chosen among the usual ones if None."""
    tokenizer = load_tokenizer(path)
    chosen = _choose_separator(tokenizer, path.parent, separator)
    return TokenizerEncoder(tokenizer, path.read_bytes(), chosen, ChatTemplate(path.parent))


def find_first_token(path: Path) -> int:
    """What a model expects before any text; 0 if its tokenizer adds nothing, or more than one."""
    ids = load_tokenizer(path).encode("").ids
    return int(ids[0]) if len(ids) == 1 else 0


def find_answer_end(path: Path) -> int | None:
    """The special token that a model's chat template puts after an answer; None without one."""
    tokenizer, words = load_tokenizer(path), "yes"
    _, _, rest = ChatTemplate(path.parent).answer("no?", words).rpartition(words)
    special = (one for one, token in tokenizer.get_added_tokens_decoder().items() if token.special)
    after = tokenizer.encode(rest, add_special_tokens=False).ids
    return next(iter(set(after[:1]).intersection(special)), None)


def load_tokenizer(path: Path) -> Any:
    """A `tokenizers.Tokenizer` that neither cuts nor pads."""
    import tokenizers  # only commands that deal with text need it

    try:
        source = path.read_bytes()
    except (OSError, ValueError) as error:
        raise storage_error("cannot read the tokenizer", path, error) from error
    try:
        json.loads(source)
        tokenizer = tokenizers.Tokenizer.from_str(source.decode())
    except Exception as error:  # the library raises nothing more exact
        cause = f"{str(path)!r} is not a tokenizer: {str(error)[:120]}"
        raise DataError(cause, "give a model's tokenizer.json") from error
    tokenizer.no_truncation()
    tokenizer.no_padding()
    return tokenizer


def _count_same(one: str, other: str) -> int:
    """How many characters two texts begin with alike."""
    pairs = enumerate(zip(one, other, strict=False))
    return next((at for at, (a, b) in pairs if a != b), min(len(one), len(other)))


def _largest_id(tokenizer: Any) -> int:
    return max(tokenizer.get_vocab(with_added_tokens=True).values(), default=0)


def _choose_separator(tokenizer: Any, folder: Path, wanted: str | None) -> str:
    if wanted is None:
        names = (*_KNOWN_SEPARATORS, _read_end(folder))
        known = [name for name in names if tokenizer.token_to_id(name) is not None]
        if not known:
            cause = "the tokenizer has none of the usual tokens for the end of a document"
            raise DataError(cause, "name its own with --separator, or --separator '' for none")
        return known[0]
    if wanted and tokenizer.token_to_id(wanted) is None:
        cause = f"the tokenizer has no token {wanted!r}"
        raise DataError(cause, "name one it has with --separator, or --separator '' for none")
    return wanted


def _read_end(folder: Path) -> str:
    """What the model's own settings call the end of a text."""
    try:
        end = json.loads((folder / TOKENIZER_SETTINGS).read_bytes()).get("eos_token")
    except (OSError, ValueError, AttributeError):
        return ""
    return str(end.get("content") if isinstance(end, dict) else end or "")
