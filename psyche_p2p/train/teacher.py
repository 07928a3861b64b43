"""A trainer that teaches its run by a model of its own, which may be far larger than the run's.

It judges the students' data, or has the run's model answer the data's prompts and judges that.
"""

from __future__ import annotations

import math
import secrets
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from psyche_p2p.config import ModelConfig, RunConfig, run_id
from psyche_p2p.coordinator.state.schedule import has_answers
from psyche_p2p.data.samples import SampleSource
from psyche_p2p.distill.on_policy import (
    choose_tokens,
    draw_numbers,
    find_starts,
    join_answers,
    measure_answers,
    pose_questions,
)
from psyche_p2p.distill.rollouts import draw_replies
from psyche_p2p.distill.stats import AnswerStats
from psyche_p2p.distill.targets import TeacherTargets
from psyche_p2p.distill.teachers import Api, ModelTeacher, Reply, ServerTeacher, Teacher
from psyche_p2p.errors import ModelError
from psyche_p2p.ids import BatchInterval, RoundIndex
from psyche_p2p.model.nn.hf_decoder import build_library_model, read_library_values
from psyche_p2p.model.nn.lora import add_adapters
from psyche_p2p.model.nn.moe import fuse_experts
from psyche_p2p.model.spec.hf_names import with_library_names
from psyche_p2p.model.spec.lora import without_adapter
from psyche_p2p.train.devices.select import choose_device
from psyche_p2p.train.ipc.messages import Setup
from psyche_p2p.train.lora_base import FrozenBase

_NO_STOP = -1
_ANSWERS_AT_ONCE = 64
_PAUSES_S = (1.0,)


def open_teacher(place: str, api: Api, device: str, vocab_size: int) -> Teacher:
    """The model in a folder, or the one behind an address."""
    if place.startswith(("http://", "https://")):
        return ServerTeacher(place, api, vocab_size)
    return ModelTeacher(load_library_model(Path(place), vocab_size).to(choose_device(device)))


def load_library_model(folder: Path, vocab_size: int) -> Any:
    """A causal language model of the transformers library, which knows this vocabulary."""
    from transformers import AutoModelForCausalLM

    try:
        load: Any = AutoModelForCausalLM.from_pretrained
        model = load(folder, local_files_only=True, trust_remote_code=False, dtype="auto")
    except (OSError, ValueError) as error:
        reason = str(error).splitlines()[0][:200]
        cause = f"transformers cannot open {str(folder)!r}: {reason}"
        raise ModelError(cause, "give the folder of a checkpoint") from error
    found = model.get_output_embeddings().weight.shape[0]
    if found != vocab_size:
        cause = f"{str(folder)!r} has a vocabulary of {found} tokens, the data one of {vocab_size}"
        raise ModelError(cause, "teacher and student need the same vocabulary")
    return model


def open_run_teacher(
    config: RunConfig, setup: Setup, device: torch.device, base: FrozenBase | None
) -> RunTeacher | None:
    """What this trainer teaches with; None for one that learns."""
    if not setup.teacher:
        return None
    api: Api = "sglang" if setup.teacher_api == "sglang" else "vllm"
    teacher = open_teacher(setup.teacher, api, str(device), config.model.vocab_size)
    if isinstance(teacher, ServerTeacher):  # the run goes on, and the next round is another chance
        teacher.pauses_s, teacher.timeout_s = _PAUSES_S, config.distillation.targets_wait_s
    return RunTeacher(config, teacher, base)


class RunTeacher:
    """What a teacher says of students' batches."""

    def __init__(self, config: RunConfig, teacher: Teacher, base: FrozenBase | None = None) -> None:
        """`base` is the model beside which the run trains adapters, if it does."""
        self._config = config
        self._run_id = run_id(config)
        self._teacher = teacher
        speaks = config.distillation.answers.enabled
        self._speaker = Speaker(config.model, base) if speaks else None
        self._answers: dict[tuple[RoundIndex, BatchInterval], Tensor] = {}
        """What the run's model said to batches that are still to be taught."""

    def follow(self, masters: Mapping[str, Tensor], device: torch.device) -> None:
        """From now on the run's model answers with these parameters."""
        if self._speaker is not None:
            self._speaker.follow(masters, device)

    def teach(
        self,
        round_index: RoundIndex,
        batch: BatchInterval,
        lessons: Sequence[BatchInterval],
        samples: SampleSource,
    ) -> tuple[TeacherTargets, Tensor | None, AnswerStats | None]:
        """The targets of a batch, and the answers that they are about, if there are any.

        Those to all `lessons` of the round are written together, which takes hardly longer.
        """
        if not has_answers(self._config.distillation, round_index):
            return self._judge(torch.from_numpy(samples.train_samples(batch))), None, None
        if (round_index, batch) not in self._answers:
            self._answers = self._have_answered(round_index, {batch, *lessons}, samples)
        answers_bt = self._answers.pop((round_index, batch))
        questions_bt, config = self._pose(round_index, batch, samples), self._config.distillation
        joined_bt = join_answers(questions_bt, answers_bt, config.answers)
        return self._judge(joined_bt), answers_bt, measure_answers(joined_bt, config.answers)

    def compare(self, tokens_bt: Tensor, theirs: TeacherTargets) -> float:
        """How far another teacher's opinion of one of these samples, whichever, is from ours.

        0 where none of its tokens count.
        """
        place = secrets.randbelow(len(tokens_bt))
        sample = slice(place, place + 1)
        counts_bt = tokens_bt[sample, 1:] >= 0
        distance_bt = self._judge(tokens_bt[sample]).distance_to(theirs.samples(sample))
        return float(distance_bt[counts_bt].sum() / counts_bt.sum().clamp(min=1))

    def _pose(self, round_index: RoundIndex, batch: BatchInterval, samples: SampleSource) -> Tensor:
        data_bt = torch.from_numpy(samples.train_samples(batch))
        config = self._config.distillation.answers
        return pose_questions(data_bt, self._run_id, round_index, batch, config)

    def _have_answered(
        self, round_index: RoundIndex, batches: Collection[BatchInterval], samples: SampleSource
    ) -> dict[tuple[RoundIndex, BatchInterval], Tensor]:
        assert self._speaker is not None, "the configuration asks for answers"
        config = self._config.distillation.answers
        tokens_bt = torch.cat([self._pose(round_index, one, samples) for one in batches])
        length = tokens_bt.shape[1]
        numbers = [draw_numbers(self._run_id, round_index, one, length) for one in batches]
        numbers_bt = torch.from_numpy(np.concatenate(numbers))
        starts = find_starts(tokens_bt, config).tolist()
        read_bt = torch.where(tokens_bt < 0, ~tokens_bt, tokens_bt).numpy()
        answers_bt = torch.zeros_like(tokens_bt)
        # those that are alike in length together: who has less room waits for who has more
        asked = sorted((start, row) for row, start in enumerate(starts) if start < length)
        for first in range(0, len(asked), _ANSWERS_AT_ONCE):
            rows = [row for _, row in asked[first : first + _ANSWERS_AT_ONCE]]
            prompts = [read_bt[row, : starts[row]] for row in rows]
            longest = length - min(map(len, prompts))
            drawn = self._speaker.answer(prompts, numbers_bt[rows], config.stop_token, longest)
            for row, tokens in zip(rows, drawn, strict=True):
                said = torch.from_numpy(tokens[: length - starts[row]])
                answers_bt[row, starts[row] : starts[row] + len(said)] = said
        sizes = [one.size for one in batches]
        parts = torch.split(answers_bt, sizes)
        return {(round_index, one): part for one, part in zip(batches, parts, strict=True)}

    def _judge(self, tokens_bt: Tensor) -> TeacherTargets:
        """An opinion wherever a token counts; elsewhere one that claims all and says nothing."""
        samples, length = tokens_bt.shape
        top_k = self._config.distillation.top_k
        shape = (samples, length - 1, top_k)
        indices = np.broadcast_to(np.arange(top_k), shape).copy()
        logits = np.zeros(shape, np.float32)
        logsumexp = np.full(shape[:2], math.log(top_k), np.float32)
        read_bt = torch.where(tokens_bt < 0, ~tokens_bt, tokens_bt).numpy()
        places = {row: np.flatnonzero(one[1:] >= 0) for row, one in enumerate(tokens_bt.numpy())}
        judged = {row: one for row, one in places.items() if len(one)}
        replies = [Reply(read_bt[row, : at[-1] + 2], int(at[0]) + 1) for row, at in judged.items()]
        opinions = self._teacher.judge(replies, top_k) if replies else []
        for (row, at), found in zip(judged.items(), opinions, strict=True):
            part = slice(int(at[0]), int(at[-1]) + 1)
            order_tk, best_t1 = found.top_ids_tk.argsort(axis=1), found.top_logs_tk.max(axis=1)
            indices[row, part] = np.take_along_axis(found.top_ids_tk, order_tk, axis=1)
            sorted_tk = np.take_along_axis(found.top_logs_tk, order_tk, axis=1)
            logits[row, part], logsumexp[row, part] = sorted_tk - best_t1[:, None], -best_t1
        return TeacherTargets.from_arrays(indices, logits, logsumexp, tokens_bt.device)


class Speaker:
    """The run's own model as the transformers library has it, which remembers what it has read."""

    def __init__(self, config: ModelConfig, base: FrozenBase | None = None) -> None:
        plain = without_adapter(config)
        self._model = build_library_model(plain, config.intermediate_size, has_head=True)
        self._values, self._experts = read_library_values(config), config.num_experts
        if base is not None:
            self._fill(base.checkpoint.read_state())
            self._model.tie_weights()
            add_adapters(self._model, config, base.form.precision)

    def follow(self, masters: Mapping[str, Tensor], device: torch.device) -> None:
        self._model.to(device)
        self._fill(masters)
        self._model.tie_weights()

    def _fill(self, state: Mapping[str, Tensor]) -> None:
        named = with_library_names(fuse_experts(state, self._experts), self._values)
        found = self._model.load_state_dict(named, strict=False)
        if found.unexpected_keys:
            cause = f"the transformers library does not know {found.unexpected_keys[0]!r}"
            raise ModelError(f"{cause} of this run's model", "install the version in the lock")

    def answer(
        self, prompts: list[Any], numbers_bt: Tensor, stop_token: int, longest: int
    ) -> list[Any]:
        """What it says to each prompt, drawn by these numbers."""

        def choose(log_p_bv: Tensor, step: int) -> Tensor:
            return choose_tokens(log_p_bv, numbers_bt[:, step])

        stop = stop_token or _NO_STOP
        return [one.tokens for one in draw_replies(self._model, prompts, stop, longest, choose)]
