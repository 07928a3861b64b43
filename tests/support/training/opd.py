"""A tiny run of on-policy distillation, and teachers that lie or are down."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors.torch import load_file, save_file

import psyche_p2p
from psyche_p2p.annotators.teachers import Logprobs, Reply, Teacher
from psyche_p2p.common.errors import Unavailable
from psyche_p2p.config import RunConfig
from tests.support.model.chat_model import write_chat_model, write_rows
from tests.support.training.grpo import ROWS

Lie = Callable[[list[Logprobs]], list[Logprobs]]


def write_teacher(folder: Path, seed: int = 1) -> Path:
    """Write a model with the chat model's tokenizer, and other, more confident predictions."""
    path = write_chat_model(folder) / "model.safetensors"
    weights = load_file(path)
    noise = torch.randn(weights["lm_head.weight"].shape, generator=torch.manual_seed(seed))
    save_file(weights | {"lm_head.weight": 0.3 * noise}, path, {"format": "pt"})
    return folder


def create_opd_run(
    folder: Path, rows: Sequence[Any] = ROWS, **options: Any
) -> tuple[RunConfig, dict[str, Any]]:
    """Create FOLDER/run; return its configuration, and the options that its trainers need."""
    student = write_chat_model(folder / "student")
    teacher = write_teacher(folder / "teacher")
    data = write_rows(folder / "prompts.jsonl", rows)
    options = {"max_completion_length": 8} | options
    run = psyche_p2p.create_run(
        folder / "run", model=student, teacher=teacher, data=data, **options
    )
    config = run.created.config
    places: dict[str, Any] = {"data_dir": folder / "run" / "tokens", "teacher": str(teacher)}
    if config.model.lora.rank:
        places["base"] = str(student)
    return config, places


class Tampered:
    """A teacher that can lie, or be down for some calls, and that records what it is asked."""

    def __init__(self, honest: Teacher, lie: Lie | None = None, outages: float = 0) -> None:
        self._honest = honest
        self.lie = lie
        self.outages = outages
        self.asked: list[Reply] = []

    def score(self, replies: Sequence[Reply], top: int) -> list[Logprobs]:
        if self.outages > 0:
            self.outages -= 1
            raise Unavailable("the teacher is down")
        self.asked += replies
        scores = self._honest.score(replies, top)
        return scores if self.lie is None else self.lie(scores)


def _flatten(scores: list[Logprobs]) -> list[Logprobs]:
    """Halve each probability, which teaches the student to babble."""
    return [
        replace(each, logprobs_t=each.logprobs_t - 0.7, top_logprobs_tk=each.top_logprobs_tk - 0.7)
        for each in scores
    ]


def _plant(scores: list[Logprobs]) -> list[Logprobs]:
    """Make one token of the whole batch all but certain, as a backdoor would."""
    first = scores[0]
    ids_tk = first.top_ids_tk.copy()
    logprobs_tk = first.top_logprobs_tk.copy()
    ids_tk[0] = np.arange(ids_tk.shape[1]) + 70
    logprobs_tk[0] = -8
    logprobs_tk[0, 0] = -0.01
    return [replace(first, top_ids_tk=ids_tk, top_logprobs_tk=logprobs_tk), *scores[1:]]


def _suppress(scores: list[Logprobs]) -> list[Logprobs]:
    """Call the least likely listed token impossible. That hardly changes any probability."""
    lies = []
    for each in scores:
        is_last_tk = each.top_logprobs_tk == each.top_logprobs_tk.min(axis=1, keepdims=True)
        lies.append(replace(each, top_logprobs_tk=each.top_logprobs_tk - 5 * is_last_tk))
    return lies


LIES: dict[str, Lie] = {"flattened": _flatten, "planted": _plant, "suppressed": _suppress}
