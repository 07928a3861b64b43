"""What a teacher thinks of prepared conversations, kept in a folder:

    scores.bin    a float32 for every token from the data's first on: its log-probability, and NaN
                  for prompts, padding, and conversations that were too long
    scores.json   whose opinion it is, of which data; and the mean of each span and the hash of all
                  scores, once they are there

Scoring takes days, so it may be interrupted: the same command goes on.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import numpy as np
import numpy.typing as npt

from psyche_p2p.data.prepare.conversations import Conversations
from psyche_p2p.data.prepare.harmony import ANSWER, REASONING, Mode
from psyche_p2p.distill.teachers import Reply, Teacher
from psyche_p2p.errors import DataError
from psyche_p2p.files import storage_error, write_atomically
from psyche_p2p.hashing import hash_bytes

_SCORES, _ABOUT = "scores.bin", "scores.json"
_TYPE = np.dtype("<f4")
_AT_ONCE = 16
OnDone = Callable[[int], None]
"""Told how many bytes of scores there are, of four for every token."""


@dataclass(frozen=True, slots=True)
class Scoring:
    """Whose opinion of what is asked for, and the mean log-probabilities that came of it."""

    teacher: str
    mode: Mode
    data: str
    """The manifest of the conversations."""
    conversations: int
    """How many, from the first on."""
    longest: int
    reasoning_mean: float | None = None
    answer_mean: float | None = None
    digest: str = ""
    """Of all scores; empty until the last one is there."""


@dataclass(frozen=True, slots=True)
class Scores:
    """A finished scoring."""

    about: Scoring
    conversations: Conversations
    logs: npt.NDArray[np.float32]

    def __getitem__(self, number: int) -> npt.NDArray[np.float32]:
        """The log-probabilities of a conversation's tokens; NaN where there are none."""
        end, length = self.conversations.starts[number + 1], len(self.conversations[number])
        if number >= self.about.conversations:
            return np.full(length, np.nan, _TYPE)
        return self.logs[end - length : end]


def score_conversations(
    conversations: Conversations,
    teacher: Teacher,
    scoring: Scoring,
    folder: Path,
    on_done: OnDone = lambda _: None,
) -> Scores:
    """Ask the teacher for what the folder lacks."""
    found = _read_about(folder)
    if found and replace(found, reasoning_mean=None, answer_mean=None, digest="") != scoring:
        cause = f"{str(folder)!r} holds scores of other data, or by another teacher or mode"
        raise DataError(cause, "choose another --out")
    if found is None or not found.digest:
        try:
            _write_scores(conversations, teacher, scoring, folder, on_done)
        except OSError as error:
            raise storage_error("cannot write", folder / _SCORES, error) from error
        _write_about(folder, _sum_up(Scores(scoring, conversations, _map(folder))))
    return open_scores(folder, conversations)


def open_scores(folder: Path, conversations: Conversations) -> Scores:
    """The scores of these conversations."""
    about = _read_about(folder)
    if about is None or not about.digest:
        cause = f"the scores in {str(folder)!r} are not complete"
        raise DataError(cause, "make them with psyche-peer teacher score")
    if about.data != conversations.manifest.digest.hex():
        raise DataError(f"{str(folder)!r} holds scores of other data", "score this data")
    logs = _map(folder)
    if _hash(logs) != about.digest:
        cause = f"{str(folder / _SCORES)!r} is damaged"
        raise DataError(cause, "remove the folder, and score the data again")
    return Scores(about, conversations, logs)


def _write_scores(
    conversations: Conversations, teacher: Teacher, scoring: Scoring, folder: Path, on_done: OnDone
) -> None:
    """Whose scores they are is written after the first ones: nobody is held to a wrong address."""
    is_begun = (folder / _ABOUT).exists()
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / _SCORES).open("ab") as file:
        first = _count_whole(conversations, file.tell() // _TYPE.itemsize) if is_begun else 0
        file.truncate(int(conversations.starts[first]) * _TYPE.itemsize)
        for number in range(first, scoring.conversations, _AT_ONCE):
            on_done(int(conversations.starts[number]) * _TYPE.itemsize)
            end = min(number + _AT_ONCE, scoring.conversations)
            found = _score(conversations, range(number, end), teacher, scoring)
            scores = np.concatenate(found)
            file.write(scores.tobytes())
            file.flush()
            os.fsync(file.fileno())
            if not is_begun and np.isfinite(scores).any():
                _write_about(folder, scoring)
                is_begun = True


def _count_whole(conversations: Conversations, tokens: int) -> int:
    """How many conversations are complete in so many tokens."""
    return int(np.searchsorted(conversations.starts, tokens, side="right")) - 1


def _score(
    conversations: Conversations, numbers: range, teacher: Teacher, scoring: Scoring
) -> list[npt.NDArray[np.float32]]:
    rows = [conversations[number] for number in numbers]
    sizes = np.diff(conversations.starts[numbers.start : numbers.stop + 1])  # with padding
    scores = [np.full(size, np.nan, _TYPE) for size in sizes]
    asked = [at for at, row in enumerate(rows) if len(row) <= scoring.longest]
    prompts = [conversations.dialect.prompt_of(rows[at], scoring.mode) for at in asked]
    replies = [
        Reply(np.concatenate((prompt, rows[at][len(prompt) :])), len(prompt))
        for at, prompt in zip(asked, prompts, strict=True)
    ]
    opinions = teacher.judge(replies, top=0) if replies else []
    for at, reply, opinion in zip(asked, replies, opinions, strict=True):
        scores[at][-len(reply.tokens) :][reply.start :] = opinion.logs_t
    return scores


def _sum_up(scores: Scores) -> Scoring:
    """The means are fixed here, so that everyone who learns from the scores trusts them alike."""
    about, conversations = scores.about, scores.conversations
    sums, counts = np.zeros(3), np.zeros(3)
    for number in range(about.conversations):
        spans, found = conversations.dialect.spans_of(conversations[number]), scores[number]
        is_scored = np.isfinite(found)
        sums += np.bincount(spans[is_scored], found[is_scored], minlength=3)
        counts += np.bincount(spans[is_scored], minlength=3)
    if not counts.any():
        cause = f"all conversations have more than {about.longest} tokens"
        raise DataError(cause, "raise --longest")
    means = np.round(sums / np.maximum(counts, 1), 6).tolist()
    return replace(
        about,
        reasoning_mean=means[REASONING],
        answer_mean=means[ANSWER],
        digest=_hash(scores.logs),
    )


def _hash(logs: npt.NDArray[np.float32]) -> str:
    return hash_bytes(logs.data.cast("B")).hex()


def _map(folder: Path) -> npt.NDArray[np.float32]:
    try:
        return np.memmap(folder / _SCORES, _TYPE, mode="r")
    except (OSError, ValueError) as error:
        raise storage_error("cannot read", folder / _SCORES, error) from error


def _write_about(folder: Path, scoring: Scoring) -> None:
    write_atomically(folder / _ABOUT, (json.dumps(asdict(scoring), indent=1) + "\n").encode())


def _read_about(folder: Path) -> Scoring | None:
    path = folder / _ABOUT
    try:
        return Scoring(**json.loads(path.read_bytes()))
    except FileNotFoundError:
        return None
    except OSError as error:
        raise storage_error("cannot read", path, error) from error
    except (ValueError, TypeError) as error:
        raise DataError(f"{str(path)!r} is damaged", "choose another --out") from error
