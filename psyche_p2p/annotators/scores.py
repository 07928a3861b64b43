"""A teacher's logprobs of prepared conversations, stored in a directory.

    scores.bin       a float32 logprob per token from the start of the data; NaN for prompts,
                     padding, and conversations that were too long
    scores.json      the teacher and the data; once complete, each span's mean and deciles, and the
                     scores' hash
    examples.jsonl   a line for each of these conversations: its metadata and its mean logprobs

Scoring takes days, so it is resumable: the same command continues where it stopped.
"""

import json
import math
import os
from collections.abc import Callable
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

import numpy as np
import numpy.typing as npt

from psyche_p2p.annotators.teachers import Ids, Reply, Teacher
from psyche_p2p.common.errors import DataError
from psyche_p2p.common.files import storage_error, translate_os_errors, write_atomically
from psyche_p2p.config import DataConfig
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.data.prepare.conversations import Conversations
from psyche_p2p.data.prepare.harmony import ANSWER, REASONING, Mode
from psyche_p2p.data.prepare.metadata import METADATA
from psyche_p2p.data.samples import TokenSamples, decode_masks
from psyche_p2p.data.tokens import READ_ONLY
from psyche_p2p.model.spec.packing import MAX_WEIGHT_STEPS, STEPS_PER_DOUBLING, mark_weights, to_ids

_SCORES = "scores.bin"
_JOB = "scores.json"
EXAMPLES = "examples.jsonl"
_SPANS = {"reasoning": REASONING, "answer": ANSWER}
_TYPE = np.dtype("<f4")
_AT_ONCE = 16
"""The number of conversations that are scored between two writes to disk."""
OnDone = Callable[[int], None]
"""A progress callback, given the bytes of scores written so far (four per token)."""


@dataclass(frozen=True, slots=True)
class Scoring:
    """The contents of scores.json: the scoring job, and its results once complete."""

    teacher: str
    mode: Mode | None
    """The reasoning effort that the teacher is asked for; None for chats that have none."""
    data: str
    """The hash of the conversations' manifest, in hex."""
    conversations: int
    """The number of conversations scored, from the first on."""
    longest: int
    """The most tokens that a conversation may have to be scored."""
    means: dict[str, float] = field(default_factory=dict)
    """The mean logprob of the tokens of each span that the data has."""
    deciles: dict[str, list[float]] = field(default_factory=dict)
    """The nine deciles of the same logprobs, in ascending order."""
    digest: str = ""
    """The hash of all scores; empty until scoring is complete."""


@dataclass(frozen=True, slots=True)
class Scores:
    """The memory-mapped result of a complete scoring job."""

    scoring: Scoring
    conversations: Conversations
    logprobs: npt.NDArray[np.float32]

    def __getitem__(self, number: int) -> npt.NDArray[np.float32]:
        """Return the logprobs of a conversation's tokens; NaN for unscored ones."""
        start = self.conversations.starts[number]
        length = len(self.conversations[number])
        if number >= self.scoring.conversations:
            return np.full(length, np.nan, _TYPE)
        return self.logprobs[start : start + length]


def score_conversations(
    conversations: Conversations,
    teacher: Teacher,
    scoring: Scoring,
    folder: Path,
    on_done: OnDone = lambda _: None,
) -> Scores:
    """Score the conversations that `folder` does not hold yet, and open the result.

    Raises:
        DataError: The directory holds another job's scores, or all conversations are too long.
    """
    stored = _read_job(folder)
    if stored and replace(stored, means={}, deciles={}, digest="") != scoring:
        cause = f"{str(folder)!r} was scored with other data, --teacher, --share or --longest"
        raise DataError(cause, "choose another --out")
    if stored is None or not stored.digest:
        with translate_os_errors("cannot write", folder / _SCORES):
            _write_scores(conversations, teacher, scoring, folder, on_done)
        scores = Scores(scoring, conversations, _map(folder))
        finished = _finalize(scores)
        with translate_os_errors("cannot write", folder / EXAMPLES):
            _write_examples(scores, folder / EXAMPLES)
        _write_job(folder, finished)
    return open_scores(folder, conversations)


def open_scores(folder: Path, conversations: Conversations) -> Scores:
    """Open complete scores, and verify their hash and that they belong to these conversations."""
    scoring = _read_job(folder)
    if scoring is None or not scoring.digest:
        cause = f"the scores in {str(folder)!r} are not complete"
        raise DataError(cause, "make them with psyche-peer data score")
    if scoring.data != conversations.manifest.digest.hex():
        remedy = "run `data score` on this data with another --out, and give that as --scores"
        raise DataError(f"{str(folder)!r} holds scores of other data", remedy)
    logprobs = _map(folder)
    if _hash(logprobs) != scoring.digest:
        cause = f"{str(folder / _SCORES)!r} is damaged"
        raise DataError(cause, "remove the directory, and score the data again")
    return Scores(scoring, conversations, logprobs)


def write_weighted(scores: Scores, data: DataConfig, path: Path) -> None:
    """Write the scored samples as a token file with weights, except those that `data` holds out.

    A token's weight is exp(its logprob - its span's mean), between 1/4 and 4.
    """
    conversations = scores.conversations
    length = data.sequence_length
    heldout = TokenSamples(conversations.manifest, conversations.tokens, data).list_heldout_slots()
    scored = range(math.ceil(len(scores.logprobs) / length))
    slots = sorted(set(scored).difference(heldout))
    if len(slots) < 2:
        remedy = (
            "run `data score` with a higher --share and another --out, and give that as --scores"
        )
        raise DataError("too few conversations are scored", remedy)
    means = np.zeros(1 + len(_SPANS))
    for name, mean in scores.scoring.means.items():
        means[_SPANS[name]] = mean
    with translate_os_errors("cannot write", path), path.open("wb") as file:
        for slot in slots:
            span = slice(slot * length, (slot + 1) * length)
            tokens_t = conversations.tokens[span].astype(np.int64)
            logprobs_t = scores.logprobs[span]
            spans_t = conversations.spans_of(decode_masks(tokens_t))
            # The last sample may reach beyond the scores. An unscored token gets weight 1.
            excess_t = logprobs_t - means[spans_t[: len(logprobs_t)]]
            steps_t = np.nan_to_num(excess_t / np.log(2) * STEPS_PER_DOUBLING).round()
            steps_t = steps_t.clip(-MAX_WEIGHT_STEPS, MAX_WEIGHT_STEPS).astype(np.int64)
            tokens_t[: len(steps_t)] = mark_weights(tokens_t[: len(steps_t)], steps_t)
            file.write(tokens_t.astype("<u4").tobytes())
        file.write(READ_ONLY.to_bytes(4, "little"))  # a sample needs one token more


def _write_scores(
    conversations: Conversations, teacher: Teacher, scoring: Scoring, folder: Path, on_done: OnDone
) -> None:
    """Append the missing scores.

    scores.json is written only after the first scores, so that a mistyped teacher address is not
    recorded as the directory's teacher.
    """
    is_begun = (folder / _JOB).exists()
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / _SCORES).open("ab") as file:
        first = _count_whole(conversations, file.tell() // _TYPE.itemsize) if is_begun else 0
        # An interrupted job may have left part of a conversation.
        file.truncate(int(conversations.starts[first]) * _TYPE.itemsize)
        for number in range(first, scoring.conversations, _AT_ONCE):
            on_done(int(conversations.starts[number]) * _TYPE.itemsize)
            end = min(number + _AT_ONCE, scoring.conversations)
            rows = _score(conversations, range(number, end), teacher, scoring)
            scores = np.concatenate(rows)
            file.write(scores.tobytes())
            file.flush()
            os.fsync(file.fileno())
            if not is_begun and np.isfinite(scores).any():
                _write_job(folder, scoring)
                is_begun = True


def _count_whole(conversations: Conversations, tokens: int) -> int:
    """Count the conversations that are complete within the first `tokens` tokens."""
    return int(np.searchsorted(conversations.starts, tokens, side="right")) - 1


def _score(
    conversations: Conversations, numbers: range, teacher: Teacher, scoring: Scoring
) -> list[npt.NDArray[np.float32]]:
    rows = [conversations[number] for number in numbers]
    sizes = np.diff(conversations.starts[numbers.start : numbers.stop + 1])  # with padding
    scores = [np.full(size, np.nan, _TYPE) for size in sizes]
    selected = [at for at, row in enumerate(rows) if len(row) <= scoring.longest]
    replies = [_make_reply(rows[at], conversations, scoring.mode) for at in selected]
    results = teacher.score(replies, top=0) if replies else []
    for at, reply, result in zip(selected, replies, results, strict=True):
        is_target_t = rows[at][reply.start :] >= 0  # not so in the user's later turns
        scores[at][reply.start : len(rows[at])] = np.where(is_target_t, result.logprobs_t, np.nan)
    return scores


def _make_reply(conversation: Ids, conversations: Conversations, mode: Mode | None) -> Reply:
    """Return a conversation for the teacher, to be scored from its first target on."""
    tokens = to_ids(conversation)
    dialect = conversations.dialect
    if dialect is not None and mode is not None:
        tokens[dialect.mode_place] = dialect.modes[mode]
    return Reply(tokens, start=int(np.argmax(conversation >= 0)))


def _split_spans(scores: Scores, number: int) -> dict[str, npt.NDArray[np.float32]]:
    """Return the logprobs of each scored span of a conversation."""
    spans_t = scores.conversations.spans_of(scores.conversations[number])
    logprobs_t = scores[number]
    parts = {name: logprobs_t[spans_t == span] for name, span in _SPANS.items()}
    return {name: part for name, part in parts.items() if np.isfinite(part).any()}


def _finalize(scores: Scores) -> Scoring:
    """Add the statistics and the hash; stored means give every student the same token weights."""
    scoring = scores.scoring
    sums = dict.fromkeys(_SPANS, 0.0)
    # A billion logprobs are too many to sort, so their magnitudes are counted by value in float16.
    # The bits of a float that is not negative are in the order of its value.
    histograms = {name: np.zeros(1 << 15, np.int64) for name in _SPANS}
    for number in range(scoring.conversations):
        for name, logprobs_t in _split_spans(scores, number).items():
            sums[name] += float(logprobs_t.sum(dtype=np.float64))
            np.add.at(histograms[name], np.abs(logprobs_t).astype(np.float16).view(np.uint16), 1)
    found = {name: counts for name, counts in histograms.items() if counts.any()}
    if not found:
        cause = f"all conversations have more than {scoring.longest} tokens"
        raise DataError(cause, "raise --longest")
    return replace(
        scoring,
        means={name: round(sums[name] / int(found[name].sum()), 6) for name in found},
        deciles={name: _find_deciles(found[name]) for name in found},
        digest=_hash(scores.logprobs),
    )


def _find_deciles(histogram: Ids) -> list[float]:
    """Return the logprobs' deciles, from the count of each of their magnitudes in float16."""
    ranks = np.arange(9, 0, -1) / 10 * histogram.sum()
    magnitudes = np.searchsorted(histogram.cumsum(), ranks).astype(np.uint16).view(np.float16)
    return [round(-magnitude, 4) for magnitude in magnitudes.tolist()]


def _write_examples(scores: Scores, path: Path) -> None:
    """Write each conversation's metadata with its mean logprobs. A skipped one has none."""
    with (scores.conversations.folder / METADATA).open() as lines, path.open("w") as file:
        for number, line in zip(range(scores.scoring.conversations), lines, strict=False):
            example = json.loads(line)
            spans = _split_spans(scores, number)
            if spans:
                example["mean_logprob"] = round(float(np.nanmean(scores[number])), 6)
            for name, logprobs_t in spans.items():
                example[f"{name}_mean_logprob"] = round(float(logprobs_t.mean()), 6)
            file.write(json.dumps(example) + "\n")


def _hash(logprobs: npt.NDArray[np.float32]) -> str:
    return hash_bytes(logprobs.data.cast("B")).hex()


def _map(folder: Path) -> npt.NDArray[np.float32]:
    try:
        return np.memmap(folder / _SCORES, _TYPE, mode="r")
    except (OSError, ValueError) as error:
        raise storage_error("cannot read", folder / _SCORES, error) from error


def _write_job(folder: Path, scoring: Scoring) -> None:
    write_atomically(folder / _JOB, (json.dumps(asdict(scoring), indent=1) + "\n").encode())


def _read_job(folder: Path) -> Scoring | None:
    path = folder / _JOB
    try:
        return Scoring(**json.loads(path.read_bytes()))
    except FileNotFoundError:
        return None
    except OSError as error:
        raise storage_error("cannot read", path, error) from error
    except (ValueError, TypeError) as error:
        remedy = "move it away, and score the data again"  # it may be a file of the user's own
        raise DataError(f"{str(path)!r} is damaged", remedy) from error
