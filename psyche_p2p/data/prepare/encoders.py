"""Encoders from text to token ids: one token per byte, or a model's tokenizer.

Chats get a completion-only loss mask: every token outside the assistant's turns is returned as
`~token`, which is negative. The pieces that are encoded come from `documents.py`.
"""

import json
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property
from itertools import chain, groupby, islice
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import numpy as np
import numpy.typing as npt

from psyche_p2p.common.errors import DataError
from psyche_p2p.common.files import storage_error
from psyche_p2p.common.text import is_printable, make_printable
from psyche_p2p.common.threads import map_in_threads
from psyche_p2p.crypto.hashing import hash_bytes, hash_parts
from psyche_p2p.data.prepare.documents import Piece
from psyche_p2p.data.prepare.formats import InputError
from psyche_p2p.data.prepare.records import Content, Example, Messages
from psyche_p2p.data.prepare.template_sandbox import (
    Chat,
    Conversation,
    TemplateFailed,
    render_chats,
)
from psyche_p2p.data.samples import without_prediction
from psyche_p2p.model.spec.packing import mark_begin, to_ids
from psyche_p2p.model.spec.tokenizer_files import (
    TEMPLATE_FILE,
    read_chat_template,
    read_tokenizer_files,
)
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
_CHATS_AT_ONCE = 32
_THREADS = min(os.cpu_count() or 1, 16)
"""The groups of chats that are in work at once. The tokenizer spreads each over all cores."""
Ids = npt.NDArray[np.int64]


class EncodedRow(NamedTuple):
    """The tokens of each chat of a row, and the parts of the row that the chat template drops."""

    chats: list[Ids]
    dropped: Sequence[str] = ()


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

    def encode(self, pieces: Sequence[Piece]) -> Ids:
        """Return the joined tokens of documents. Chats need `TokenizerEncoder.encode_chats`."""


class ByteEncoder:
    """One token per byte, with a zero byte after every document."""

    vocab_size = _BYTE_VALUES
    separator = "\\0"
    digest = hash_parts("data encoder", b"bytes")
    source = b""

    def encode(self, pieces: Sequence[Piece]) -> Ids:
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
        texts = [piece.data.decode() for piece in pieces]
        encodings = self._tokenizer.encode_batch_fast(texts, add_special_tokens=False)
        parts: list[Sequence[int]] = []
        for piece, encoding in zip(pieces, encodings, strict=True):
            parts += [encoding.ids, self._separator_ids if piece.ends_document else ()]
        return np.fromiter(chain.from_iterable(parts), np.int64, count=sum(map(len, parts)))

    def encode_chats(self, pieces: Sequence[Piece]) -> list[EncodedRow]:
        """Return the arrays of each chat or pair, with their loss mask.

        A chat without an answer has none. The template ends each, so no separator follows.
        """
        return _map_groups(self._encode_chats, pieces)

    def encode_prompts(self, prompts: Sequence[str | Conversation]) -> list[EncodedRow]:
        """Encode texts, or messages with the template's generation prompt, as TRL does."""
        return _map_groups(self._encode_prompts, prompts)

    def _encode_chats(self, pieces: Sequence[Piece]) -> list[EncodedRow]:
        rows = self._write([Example(*json.loads(piece.data)) for piece in pieces])
        encodings = self._tokenize(list(chain.from_iterable(rows)))
        encoded = []
        for piece, chats in zip(pieces, rows, strict=True):
            parts = [_mask_prompts(next(encodings), chat) for chat in chats]
            if parts and piece.content is Content.PAIR:
                # The chosen and the rejected chat are one array, so that they share a sample.
                parts = [np.concatenate(parts)]
            dropped = {label for chat in chats for label in chat.dropped}
            encoded.append(EncodedRow(parts, sorted(dropped)))
        return encoded

    def _encode_prompts(self, prompts: Sequence[str | Conversation]) -> list[EncodedRow]:
        asked = [prompt for prompt in prompts if not isinstance(prompt, str)]
        rendered = chain.from_iterable(self._template.write(asked))
        chats = [
            Chat(prompt, is_plain=True) if isinstance(prompt, str) else next(rendered)
            for prompt in prompts
        ]
        return [
            EncodedRow([np.array(encoding.ids, np.int64)], chat.dropped)
            for chat, encoding in zip(chats, self._tokenize(chats), strict=True)
        ]

    def _write(self, examples: Sequence[Example]) -> list[list[Chat]]:
        """Return the texts to train on of each example, with one request to the template."""
        conversations = [
            Conversation([*prompt, *reply], len(prompt), tools, kwargs)
            for prompt, replies, tools, kwargs in examples
            for reply in replies
            if not isinstance(reply, str)
        ]
        rendered = iter(self._template.write(conversations))
        rows = []
        for example in examples:
            written = [
                [self._complete(example.prompt, reply)]
                if isinstance(reply, str)
                else next(rendered)
                for reply in example.replies
            ]
            if len(written) == 1:
                rows.append(written[0])
            else:  # a pair compares its two whole replies, and needs both
                rows.append([chats[-1] for chats in written] if all(written) else [])
        return rows

    def _complete(self, prompt: str, reply: str) -> Chat:
        """Join texts as TRL does: without a template, and with an end token that is trained."""
        text = prompt + reply.removesuffix(self._end) + self._end
        return Chat(text, [(len(prompt), len(text))], is_plain=True)

    def _tokenize(self, chats: Sequence[Chat]) -> Iterator[Any]:
        """Yield each chat's `tokenizers.Encoding`."""
        for is_plain, alike in groupby(chats, key=lambda chat: chat.is_plain):
            # In groups again: one row can give many texts, and encodings are far larger than these.
            for texts in _split([chat.text for chat in alike]):
                yield from self._tokenizer.encode_batch(texts, add_special_tokens=is_plain)


def _map_groups[ItemT, ResultT](
    encode: Callable[[Sequence[ItemT]], list[ResultT]], items: Sequence[ItemT]
) -> list[ResultT]:
    """Encode items in order. Some groups are in the sandbox while others are tokenized."""
    groups = _split(items)
    return list(chain.from_iterable(map_in_threads(encode, groups, min(_THREADS, len(groups)))))


def _split[ItemT](items: Sequence[ItemT]) -> list[Sequence[ItemT]]:
    return [items[at : at + _CHATS_AT_ONCE] for at in range(0, len(items), _CHATS_AT_ONCE)]


def _mask_prompts(encoding: Any, chat: Chat) -> Ids:
    """Return a chat as one document, in which a token is trained if it ends in an answer."""
    ids = np.array(encoding.ids or [0], dtype=np.int64)
    ends = np.array([end for _, end in encoding.offsets] or [0])
    is_answer = np.zeros(len(ids), dtype=bool)
    for begin, end in chat.answers:
        is_answer |= (begin < ends) & (ends <= end)
    ids = np.where(is_answer, ids, without_prediction(ids))
    ids[0] = mark_begin(ids[0])
    return ids


class ChatTemplate:
    """The chat template in a model's directory, or `source` in its place, rendered in a sandbox."""

    def __init__(self, folder: Path, source: str | None = None) -> None:
        self._folder = folder
        self._given = source

    @property
    def digest(self) -> bytes:
        """A hash of the template, and of the files that may hold it and its tokens."""
        paths = [self._folder / name for name in _TEMPLATE_FILES]
        parts = [path.read_bytes() for path in paths if path.exists()]
        if self._given:
            parts.append(self._given.encode())
        return hash_parts("chat template", *parts)

    @property
    def eos_token(self) -> str:
        return _read_eos_token(self._folder)

    def with_defaults(self, kwargs: Mapping[str, Any] | None) -> str | None:
        """Return the source with defaults for these variables; without any, the given `source`.

        As a part of the template, the defaults are saved with a trained model, and so apply in
        every program that runs it. A row's own `chat_template_kwargs` override them.
        """
        if not kwargs:
            return self._given
        # Jinja reads Python's literals.
        lines = (
            f"{{%- set {name} = {value!a} if {name} | default(none) is none else {name} %}}\n"
            for name, value in sorted(kwargs.items())
        )
        return "".join(lines) + self._source.replace("\r\n", "\n")

    def write(self, conversations: Sequence[Conversation]) -> list[list[Chat]]:
        """Render a batch of conversations; see `render_chats`."""
        if not conversations:  # plain text needs no template
            return []
        try:
            return render_chats(self._source, self.named_tokens, conversations)
        except TemplateFailed as error:
            shown = str(conversations[error.number or 0].messages)[:_SHOWN]
            if error.number is None and len(conversations) > 1:
                shown = f"the {len(conversations)} chats from {shown} on"
            reason = "".join(filter(is_printable, str(error).partition("\n")[0]))
            cause = f"the model's chat template cannot render {shown}: {reason}"
            remedy = "fix or remove the chat, or use a template that supports its roles and tools"
            # After a worker has merely ended, as on Ctrl-C, a preparation can still resume.
            kind = DataError if error.number is None else InputError
            raise kind(cause[:400], remedy) from error

    def ask(self, messages: Messages, kwargs: Mapping[str, Any] | None = None) -> str:
        """Render messages followed by the generation prompt."""
        ((chat,),) = self.write([Conversation(messages, kwargs=kwargs)])
        return chat.text

    def write_example(self) -> tuple[str, str]:
        """Render a chat of one turn; return its text up to the reply's end, and what follows."""
        messages = [{"role": "user", "content": "no?"}, {"role": "assistant", "content": "yes"}]
        (chats,) = self.write([Conversation(messages, first_answer=0)])
        before, reply, ending = "".join(chat.text for chat in chats).rpartition("yes")
        return before + reply, ending.strip()

    @cached_property
    def _source(self) -> str:
        template = self._given or read_chat_template(read_tokenizer_files(self._folder))
        if template is None:
            raise DataError(
                "the model has no chat template",
                "use a chat model, often named -Instruct or -it, or provide a template "
                "with `run create --chat-template`",
            )
        return template

    @cached_property
    def named_tokens(self) -> dict[str, str]:
        """The special tokens that the template can name, found as transformers does."""
        files = read_tokenizer_files(self._folder)
        settings = read_settings(files, TOKENIZER_SETTINGS)
        legacy = read_settings(files, SPECIAL_TOKENS)
        # special_tokens_map.json (`legacy`) overrides the settings only if they are in the older
        # format, which has no `added_tokens_decoder`. The right operand of `|` wins.
        named = legacy | settings if "added_tokens_decoder" in settings else settings | legacy
        tokens = {name: named[name] for name in NAMED_TOKENS if named.get(name)}
        return {
            name: token.get("content", "") if isinstance(token, dict) else token
            for name, token in tokens.items()
        }


def load_encoder(
    path: Path, separator: str | None, chat_template: str | None = None
) -> TokenizerEncoder:
    """Load a tokenizer.json as an encoder; a `separator` of None is auto-detected.

    A `chat_template` replaces the one beside the tokenizer.
    """
    tokenizer = load_tokenizer(path)
    chosen = _choose_separator(tokenizer, path.parent, separator)
    template = ChatTemplate(path.parent, chat_template)
    return TokenizerEncoder(tokenizer, path.read_bytes(), chosen, template)


def find_bos_token(path: Path) -> int:
    """Return the tokenizer's BOS token; 0 if it prepends no token or more than one."""
    ids = load_tokenizer(path).encode("").ids
    return int(ids[0]) if len(ids) == 1 else 0


def find_answer_end(path: Path, chat_template: str | None = None) -> int | None:
    """Return the special token that the chat template puts after an assistant turn, or None."""
    tokenizer = load_tokenizer(path)
    _, ending = ChatTemplate(path.parent, chat_template).write_example()
    after = tokenizer.encode(ending, add_special_tokens=False).ids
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
            cause = "the tokenizer has no known end-of-sequence (EOS) token"
            raise DataError(
                cause,
                f"set one as eos_token in {TOKENIZER_SETTINGS}, or with "
                "`data prepare --separator`, which takes '' for none",
            )
        return known[0]
    if wanted and tokenizer.token_to_id(wanted) is None:
        cause = f"the tokenizer has no token {wanted!r}"
        raise DataError(cause, "pass one of its tokens to --separator, or --separator '' for none")
    return wanted


def _read_eos_token(folder: Path) -> str:
    """Return the EOS token named in the tokenizer settings, or ''."""
    try:
        end = json.loads((folder / TOKENIZER_SETTINGS).read_bytes()).get("eos_token")
    except OSError, ValueError, AttributeError:
        return ""
    return str(end.get("content") if isinstance(end, dict) else end or "")
