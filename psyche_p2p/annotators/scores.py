"""A teacher's logprobs of prepared conversations, stored in a directory.

    scores.bin    a float32 logprob per token from the start of the data; NaN for prompts,
                  padding, and conversations that were too long
    scores.json   the teacher and the data; once complete, each span's mean and the scores' hash

Scoring takes days, so it is resumable: the same command continues where it stopped.
"""

from __future__ import annotations

import json
import math
import os
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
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
from psyche_p2p.data.samples import TokenSamples
from psyche_p2p.data.tokens import READ_ONLY
from psyche_p2p.model.spec.packing import MAX_WEIGHT_STEPS, STEPS_PER_DOUBLING, mark_weights

_SCORES = "scores.bin"
_METADATA = "scores.json"
_TYPE = np.dtype("<f4")
_AT_ONCE = 16
"""The number of conversations that are scored between two writes to disk."""
OnDone = Callable[[int], None]
"""A progress callback, given the bytes of scores written so far (four per token)."""


@dataclass(frozen=True, slots=True)
class Scoring:
    """The contents of scores.json: the scoring job, and its mean logprobs once complete."""

    teacher: str
    mode: Mode
    data: str
    """The hash of the conversations' manifest, in hex."""
    conversations: int
    """The number of conversations scored, from the first on."""
    longest: int
    """The most tokens that a conversation may have to be scored."""
    reasoning_mean: float | None = None
    answer_mean: float | None = None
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
        end = self.conversations.starts[number + 1]
        length = len(self.conversations[number])
        if number >= self.scoring.conversations:
            return np.full(length, np.nan, _TYPE)
        return self.logprobs[end - length : end]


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
    stored = _read_metadata(folder)
    if stored and replace(stored, reasoning_mean=None, answer_mean=None, digest="") != scoring:
        cause = f"{str(folder)!r} was scored with other data, --teacher, --share or --longest"
        raise DataError(cause, "choose another --out")
    if stored is None or not stored.digest:
        with translate_os_errors("cannot write", folder / _SCORES):
            _write_scores(conversations, teacher, scoring, folder, on_done)
        _write_metadata(folder, _finalize(Scores(scoring, conversations, _map(folder))))
    return open_scores(folder, conversations)


def open_scores(folder: Path, conversations: Conversations) -> Scores:
    """Open complete scores, and verify their hash and that they belong to these conversations."""
    scoring = _read_metadata(folder)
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
    means = scores.scoring.reasoning_mean, scores.scoring.answer_mean
    with translate_os_errors("cannot write", path), path.open("wb") as file:
        for slot in slots:
            span = slice(slot * length, (slot + 1) * length)
            tokens_t = conversations.tokens[span].astype(np.int64)
            logprobs_t = scores.logprobs[span]
            is_answer_t = _find_answers(tokens_t, conversations.dialect.answer_token)
            # The last sample may reach beyond the scores. An unscored token gets weight 1.
            excess_t = logprobs_t - np.array(means)[is_answer_t[: len(logprobs_t)].astype(int)]
            steps_t = np.nan_to_num(excess_t / np.log(2) * STEPS_PER_DOUBLING).round()
            steps_t = steps_t.clip(-MAX_WEIGHT_STEPS, MAX_WEIGHT_STEPS).astype(np.int64)
            tokens_t[: len(steps_t)] = mark_weights(tokens_t[: len(steps_t)], steps_t)
            file.write(tokens_t.astype("<u4").tobytes())
        file.write(READ_ONLY.to_bytes(4, "little"))  # a sample needs one token more


def _find_answers(stored_t: Ids, answer_token: int) -> npt.NDArray[np.bool_]:
    """Return True from each predicted `answer_token` to the next prompt."""
    places_t = np.arange(len(stored_t))
    # For every position, the latest place of an answer token, and of a prompt token (which a token
    # file stores with `READ_ONLY` added); -1 before the first.
    answered_t = np.maximum.accumulate(np.where(stored_t == answer_token, places_t, -1))
    asked_t = np.maximum.accumulate(np.where(stored_t >= READ_ONLY, places_t, -1))
    is_answer_t: npt.NDArray[np.bool_] = answered_t > asked_t
    return is_answer_t


def _write_scores(
    conversations: Conversations, teacher: Teacher, scoring: Scoring, folder: Path, on_done: OnDone
) -> None:
    """Append the missing scores.

    scores.json is written only after the first scores, so that a mistyped teacher address is not
    recorded as the directory's teacher.
    """
    is_begun = (folder / _METADATA).exists()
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
                _write_metadata(folder, scoring)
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
    prompts = [conversations.dialect.prompt_of(rows[at], scoring.mode) for at in selected]
    replies = [
        Reply(np.concatenate((prompt, rows[at][len(prompt) :])), len(prompt))
        for at, prompt in zip(selected, prompts, strict=True)
    ]
    results = teacher.score(replies, top=0) if replies else []
    for at, reply, result in zip(selected, replies, results, strict=True):
        unpadded_t = scores[at][-len(reply.tokens) :]  # a view; padding precedes a conversation
        unpadded_t[reply.start :] = result.logprobs_t
    return scores


def _finalize(scores: Scores) -> Scoring:
    """Add the span means and the hash; stored means give every student the same token weights."""
    scoring = scores.scoring
    conversations = scores.conversations
    sums = np.zeros(3)  # by span: prompt, reasoning and answer
    counts = np.zeros(3)
    for number in range(scoring.conversations):
        spans = conversations.dialect.spans_of(conversations[number])
        logprobs = scores[number]
        is_scored = np.isfinite(logprobs)
        sums += np.bincount(spans[is_scored], logprobs[is_scored], minlength=3)
        counts += np.bincount(spans[is_scored], minlength=3)
    if not counts.any():
        cause = f"all conversations have more than {scoring.longest} tokens"
        raise DataError(cause, "raise --longest")
    means = np.round(sums / np.maximum(counts, 1), 6).tolist()
    return replace(
        scoring,
        reasoning_mean=means[REASONING],
        answer_mean=means[ANSWER],
        digest=_hash(scores.logprobs),
    )


def _hash(logprobs: npt.NDArray[np.float32]) -> str:
    return hash_bytes(logprobs.data.cast("B")).hex()


def _map(folder: Path) -> npt.NDArray[np.float32]:
    try:
        return np.memmap(folder / _SCORES, _TYPE, mode="r")
    except (OSError, ValueError) as error:
        raise storage_error("cannot read", folder / _SCORES, error) from error


def _write_metadata(folder: Path, scoring: Scoring) -> None:
    write_atomically(folder / _METADATA, (json.dumps(asdict(scoring), indent=1) + "\n").encode())


def _read_metadata(folder: Path) -> Scoring | None:
    path = folder / _METADATA
    try:
        return Scoring(**json.loads(path.read_bytes()))
    except FileNotFoundError:
        return None
    except OSError as error:
        raise storage_error("cannot read", path, error) from error
    except (ValueError, TypeError) as error:
        remedy = "move it away, and score the data again"  # it may be a file of the user's own
        raise DataError(f"{str(path)!r} is damaged", remedy) from error
