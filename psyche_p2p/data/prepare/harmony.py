"""Harmony, the conversation format of GPT-OSS, as exact token ids.

    <|start|>system<|message|>... Reasoning: medium ...<|end|>
    <|start|>user<|message|>...<|end|><|start|>assistant        the prompt, masked from the loss
    <|channel|>analysis<|message|>...<|end|>                    the reasoning
    <|start|>assistant<|channel|>final<|message|>...<|return|>  the answer

A model that is to write this format has to predict its control tokens, so these count as part of
the reasoning or the answer.
Text is never encoded as a control token, even if it spells one.

The vocabulary is OpenAI's o200k_base (github.com/openai/tiktoken, MIT License, Copyright (c) 2022
OpenAI, Shantanu Jain). The file o200k_base.xz holds the length of every token, one byte each, and
then the bytes of all tokens.
"""

import json
import lzma
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, cached_property
from importlib import resources
from typing import Any, Literal

import numpy as np
import numpy.typing as npt

from psyche_p2p.crypto.hashing import hash_parts
from psyche_p2p.data.prepare.documents import Piece
from psyche_p2p.data.prepare.encoders import Ids

Mode = Literal["low", "medium", "high"]
Thirds = npt.NDArray[np.float64]
"""The two reasoning lengths, in tokens, that divide conversations into three equal groups."""

VOCAB_SIZE = 201_088
TEXT_TOKENS = 199_998
"""The number of text tokens; higher ids are control tokens."""
RETURN, CHANNEL, START, END, MESSAGE = 200_002, 200_005, 200_006, 200_007, 200_008
MODES: dict[Mode, int] = {"low": 4465, "medium": 14093, "high": 1932}
"""The token after `Reasoning:` in the system prompt, for each reasoning effort."""
READ, REASONING, ANSWER = range(3)
"""The labels of a conversation's spans. READ is the prompt, which is masked from the loss."""
MEASURED = 2048
"""The number of conversations that `Dialect.find_thirds` is calibrated on."""

_NAMES = {
    "<|startoftext|>": TEXT_TOKENS,
    "<|endoftext|>": 199_999,
    "<|return|>": RETURN,
    "<|constrain|>": 200_003,
    "<|channel|>": CHANNEL,
    "<|start|>": START,
    "<|end|>": END,
    "<|message|>": MESSAGE,
    "<|call|>": 200_012,
}
_SYSTEM = (
    "You are ChatGPT, a large language model trained by OpenAI.\nKnowledge cutoff: 2024-06\n\n"
    "Reasoning: medium\n\n"
    "# Valid channels: analysis, commentary, final. Channel must be included for every message."
)
_CONTRACTED = "(?i:'s|'t|'re|'ve|'m|'ll|'d)?"
_UPPER, _LOWER = r"[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]", r"[\p{Ll}\p{Lm}\p{Lo}\p{M}]"
_WORDS = "|".join(
    (
        rf"[^\r\n\p{{L}}\p{{N}}]?{_UPPER}*{_LOWER}+{_CONTRACTED}",
        rf"[^\r\n\p{{L}}\p{{N}}]?{_UPPER}+{_LOWER}*{_CONTRACTED}",
        r"\p{N}{1,3}",
        r" ?[^\s\p{L}\p{N}]+[\r\n/]*",
        r"\s*[\r\n]+",
        r"\s+(?!\S)",
        r"\s+",
    )
)
"""o200k_base's pattern for the words within which tokens are merged."""


class HarmonyEncoder:
    """Encoder of pieces that hold a question, a reasoning and an answer as a JSON list."""

    vocab_size = VOCAB_SIZE
    separator = "<|return|>"

    @cached_property
    def digest(self) -> bytes:
        return hash_parts("data encoder", b"harmony", _SYSTEM.encode(), _packed_vocabulary())

    @property
    def source(self) -> bytes:
        return _tokenizer_file()

    def encode(self, pieces: Sequence[Piece]) -> Ids:
        """Return the concatenated conversations, with prompts masked as `~token`."""
        texts = [text for piece in pieces for text in json.loads(piece.data)]
        ids = [np.array(text_ids, np.int64) for text_ids in _encode_all(texts)]
        parts = [join_conversation(*ids[at : at + 3]) for at in range(0, len(ids), 3)]
        return np.concatenate(parts) if parts else np.empty(0, np.int64)


def join_conversation(question: Ids, reasoning: Ids, answer: Ids) -> Ids:
    """Assemble a conversation from tokenized texts, with its prompt masked as `~token`."""
    before, after, think, conclude = _frame()
    return np.concatenate(
        (~before, ~question, ~after, think, reasoning, conclude, answer, [RETURN])
    )


def label_spans(ids: Ids, answer_token: int) -> npt.NDArray[np.uint8]:
    """Return the span of each token: READ, REASONING or ANSWER.

    An answer runs from `answer_token` to the next masked token. With 0, whole replies are answers.
    """
    spans = np.where(ids < 0, READ, ANSWER).astype(np.uint8)
    if answer_token:
        # For each position, the latest place of an answer token and of a masked one, or -1.
        places = np.arange(len(ids))
        answered = np.maximum.accumulate(np.where(ids == answer_token, places, -1))
        asked = np.maximum.accumulate(np.where(ids < 0, places, -1))
        spans[(ids >= 0) & (answered <= asked)] = REASONING
    return spans


@dataclass(frozen=True, slots=True)
class Dialect:
    """The Harmony control sequences, in GPT-OSS's token ids or those of a reduced vocabulary."""

    conclude: Ids
    """The tokens that close the reasoning and open the answer."""
    stop: int
    """The token that ends a conversation."""
    modes: Mapping[Mode, int]
    """The token of each reasoning effort."""
    mode_place: int
    """The position of the reasoning effort token in a prompt."""

    @property
    def answer_token(self) -> int:
        """The token with which an answer begins: a predicted <|start|>."""
        return int(self.conclude[1])

    def find_thirds(self, conversations: Iterable[Ids]) -> Thirds:
        """Return the tertiles of reasoning length, which separate `low`, `medium` and `high`."""
        lengths = [self._measure(conversation) for conversation in conversations]
        thirds: Thirds = np.quantile(lengths or [0], (1 / 3, 2 / 3))
        return thirds

    def with_own_mode(self, conversation: Ids, thirds: Thirds) -> Ids:
        """Return the conversation with the reasoning effort that matches its reasoning's length."""
        mode = list(MODES)[int(np.searchsorted(thirds, self._measure(conversation)))]
        updated: Ids = conversation.copy()
        updated[self.mode_place] = ~self.modes[mode]
        return updated

    def _measure(self, conversation: Ids) -> int:
        """Return the length of a conversation's reasoning."""
        return int(np.count_nonzero(label_spans(conversation, self.answer_token) == REASONING))


@cache
def gpt_oss_dialect() -> Dialect:
    """Return the dialect in GPT-OSS's token ids."""
    before, _, _, conclude = _frame()
    place = int(np.flatnonzero(before == MODES["medium"])[0])
    return Dialect(conclude, RETURN, MODES, place)


@cache
def load_vocabulary() -> Any:
    """Build GPT-OSS's `tokenizers.Tokenizer`, which takes seconds."""
    from tokenizers import AddedToken, Regex, Tokenizer, decoders, models, pre_tokenizers

    letters = _byte_letters()
    packed = _packed_vocabulary()
    sizes = packed[:TEXT_TOKENS]
    text = packed[TEXT_TOKENS:].decode("latin-1").translate(letters)
    ends = np.cumsum(np.frombuffer(sizes, np.uint8), dtype=np.int64).tolist()
    names = [text[end - size : end] for size, end in zip(sizes, ends, strict=True)]
    numbers = {name: number for number, name in enumerate(names)}
    # tiktoken has no list of merges: any two tokens merge if their concatenation is a token.
    merges = [
        (name[:cut], name[cut:])
        for name in names  # the lower a token's number, the earlier its parts are merged
        for cut in range(1, len(name))
        if name[:cut] in numbers and name[cut:] in numbers
    ]
    tokenizer = Tokenizer(models.BPE(numbers, merges, ignore_merges=True))
    tokenizer.pre_tokenizer = pre_tokenizers.Sequence(
        [
            pre_tokenizers.Split(Regex(_WORDS), "isolated"),
            pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False),
        ]
    )
    tokenizer.decoder = decoders.ByteLevel()
    controls = {number: name for name, number in _NAMES.items()}
    tokenizer.add_special_tokens(
        [
            AddedToken(controls.get(number, f"<|reserved_{number}|>"), normalized=False)
            for number in range(TEXT_TOKENS, VOCAB_SIZE)
        ]
    )
    tokenizer.encode_special_tokens = True  # as text: nothing in the data may steer a model
    return tokenizer


@cache
def _tokenizer_file() -> bytes:
    return bytes(load_vocabulary().to_str().encode())


@cache
def _packed_vocabulary() -> bytes:
    return lzma.decompress(resources.files(__package__).joinpath("o200k_base.xz").read_bytes())


def _byte_letters() -> dict[int, str]:
    """Return byte-level BPE's character for each unprintable byte; others stand for themselves."""
    printable = {*range(33, 127), *range(161, 173), *range(174, 256)}
    others = (byte for byte in range(256) if byte not in printable)
    return {byte: chr(256 + number) for number, byte in enumerate(others)}


@cache
def _frame() -> tuple[Ids, Ids, Ids, Ids]:
    """Return the four fixed token sequences of a conversation.

    In order, they come before the question, after it, before the reasoning and before the answer.
    """
    texts = ("system", _SYSTEM, "user", "assistant", "analysis", "final")
    system, rules, user, assistant, analysis, final = _encode_all(texts)
    frame = (
        [START, *system, MESSAGE, *rules, END, START, *user, MESSAGE],
        [END, START, *assistant],
        [CHANNEL, *analysis, MESSAGE],
        [END, START, *assistant, CHANNEL, *final, MESSAGE],
    )
    before, after, think, conclude = (np.array(part, np.int64) for part in frame)
    return before, after, think, conclude


def _encode_all(texts: Sequence[str]) -> list[list[int]]:
    encodings = load_vocabulary().encode_batch_fast(texts, add_special_tokens=False)
    return [encoding.ids for encoding in encodings]
