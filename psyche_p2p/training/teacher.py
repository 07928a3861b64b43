"""A run's named teacher, which has a model of its own that may be far larger than the run's.

It scores the students' data, or generates rollouts of the run's model and scores those.

Shape suffixes: b sample, t position, k top-k token.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from psyche_p2p.annotators.on_policy import (
    find_starts,
    join_rollouts,
    measure_rollouts,
    prepare_prompts,
)
from psyche_p2p.annotators.sampler import CachedSampler, Decoding, Ids, Noise, Prompt
from psyche_p2p.annotators.targets import TeacherTargets
from psyche_p2p.annotators.teachers import (
    Api,
    Logprobs,
    ModelTeacher,
    Reply,
    ServerTeacher,
    Teacher,
    require_plain_logits,
)
from psyche_p2p.common.errors import ModelError
from psyche_p2p.common.ids import BatchInterval, RoundIndex
from psyche_p2p.config import RunConfig, run_id
from psyche_p2p.coordinator.state.schedule import is_on_policy_round
from psyche_p2p.data.samples import SampleSource
from psyche_p2p.model.nn.precision import best_precision
from psyche_p2p.model.nn.transformer import Transformer
from psyche_p2p.model.spec.packing import find_begins, to_ids
from psyche_p2p.training.devices.select import choose_device, warn_of_fallback
from psyche_p2p.training.ipc.messages import Setup

_ROLLOUT_BATCH_SIZE = 64
_PAUSES_S = (1.0,)
"""The seconds to wait before each retry of a request to a teacher's server. During a run there is
only one retry, since students are waiting for the targets.
"""


def open_teacher(place: str, api: Api, device: str, vocab_size: int) -> Teacher:
    """Open the teacher at `place`: a server's URL, or a local model directory."""
    if place.startswith(("http://", "https://")):
        return ServerTeacher(place, api, vocab_size)
    warn_of_fallback(device)
    model = load_hf_model(Path(place), vocab_size).to(choose_device(device))
    require_plain_logits(model, "serve it with vLLM or SGLang, and give the URL as --teacher")
    return ModelTeacher(model)


def load_hf_model(folder: Path, vocab_size: int) -> Any:
    """Load a transformers causal LM; raise ModelError unless it has this vocabulary size."""
    from transformers import AutoModelForCausalLM

    try:
        load: Any = AutoModelForCausalLM.from_pretrained
        model = load(folder, local_files_only=True, trust_remote_code=False, dtype="auto")
    except (OSError, ValueError) as error:
        reason = str(error).splitlines()[0][:200]
        cause = f"transformers cannot open {str(folder)!r}: {reason}"
        raise ModelError(cause, "give the directory of a checkpoint") from error
    rows = model.get_output_embeddings().weight.shape[0]
    if rows != vocab_size:
        cause = f"{str(folder)!r} has a vocabulary of {rows} tokens, the data one of {vocab_size}"
        raise ModelError(cause, "teacher and student need the same vocabulary")
    return model


def open_run_teacher(config: RunConfig, setup: Setup, model: Transformer) -> RunTeacher | None:
    """Open this trainer's teacher model; None if the peer is not a named teacher."""
    if not setup.teacher:
        return None
    device = model.output_weight.device
    teacher = open_teacher(setup.teacher, setup.teacher_api, str(device), config.model.vocab_size)
    if isinstance(teacher, ServerTeacher):  # the run goes on, and the next round is another chance
        teacher.pauses_s = _PAUSES_S
        teacher.timeout_s = config.distillation.targets_wait_s
    return RunTeacher(config, teacher, model)


class RunTeacher:
    """A producer of teacher targets for students' batches."""

    def __init__(self, config: RunConfig, teacher: Teacher, model: Transformer) -> None:
        """`model` is the run's own model. Rollouts are sampled from its working weights."""
        self._config = config
        self._run_id = run_id(config)
        self._teacher = teacher
        self._model = model
        self._sampler = CachedSampler(model)
        self._rollouts: dict[tuple[RoundIndex, BatchInterval], Tensor] = {}
        """Generated rollouts of the batches that have not been scored yet."""

    def make_targets(
        self,
        round_index: RoundIndex,
        batch: BatchInterval,
        round_batches: Sequence[BatchInterval],
        samples: SampleSource,
    ) -> tuple[TeacherTargets, Tensor | None, dict[str, float]]:
        """Return a batch's targets and, in on-policy rounds, its rollouts and their metrics.

        Rollouts for all `round_batches` are generated together, which costs little extra.
        """
        if not is_on_policy_round(self._config.distillation, round_index):
            return self._score(torch.from_numpy(samples.train_samples(batch))), None, {}
        if (round_index, batch) not in self._rollouts:
            self._rollouts = self._generate_rollouts(round_index, {batch, *round_batches}, samples)
        rollouts_bt = self._rollouts.pop((round_index, batch))
        prompts_bt = self._prompts(round_index, batch, samples)
        config = self._config.distillation
        joined_bt = join_rollouts(prompts_bt, rollouts_bt, config.on_policy)
        metrics = measure_rollouts(joined_bt, config.on_policy, self._config.data.answer_token_id)
        return self._score(joined_bt, is_sampled=config.top_k == 1), rollouts_bt, metrics

    def _prompts(
        self, round_index: RoundIndex, batch: BatchInterval, samples: SampleSource
    ) -> Tensor:
        data_bt = torch.from_numpy(samples.train_samples(batch))
        config = self._config.distillation.on_policy
        return prepare_prompts(data_bt, self._run_id, round_index, batch, config)

    def _generate_rollouts(
        self, round_index: RoundIndex, batches: Collection[BatchInterval], samples: SampleSource
    ) -> dict[tuple[RoundIndex, BatchInterval], Tensor]:
        """Sample each batch's rollouts. They are shaped like its samples, and zero elsewhere."""
        config = self._config.distillation.on_policy
        device = self._model.output_weight.device
        tokens_bt = torch.cat([self._prompts(round_index, batch, samples) for batch in batches])
        numbers = [number for batch in batches for number in range(batch.start, batch.end)]
        noise = Noise(self._run_id, round_index, self._config.model.vocab_size, device)
        decoding = Decoding(noise, [config.stop_token] if config.stop_token else [])
        read_bt = to_ids(tokens_bt).numpy()
        length = tokens_bt.shape[1]
        rollouts_bt = torch.zeros_like(tokens_bt)
        starts = find_starts(tokens_bt, config).tolist()
        # prompts of similar length need little padding
        by_length = sorted((start, row) for row, start in enumerate(starts) if start < length)
        for first in range(0, len(by_length), _ROLLOUT_BATCH_SIZE):
            part = by_length[first : first + _ROLLOUT_BATCH_SIZE]
            prompts = [Prompt(numbers[row], read_bt[row, :at], length - at) for at, row in part]
            with best_precision(self._model).autocast(device):
                rollouts = self._sampler.sample(prompts, decoding)
            for (at, row), tokens in zip(part, rollouts, strict=True):
                rollouts_bt[row, at : at + len(tokens)] = torch.from_numpy(tokens)
        sizes = [batch.size for batch in batches]
        parts = torch.split(rollouts_bt, sizes)
        return {(round_index, batch): part for batch, part in zip(batches, parts, strict=True)}

    def _score(self, tokens_bt: Tensor, *, is_sampled: bool = False) -> TeacherTargets:
        """Score the unmasked span of each sample; other positions get uniform top-k targets.

        With `is_sampled`, each position has a single target: the token that was sampled there.
        """
        samples, length = tokens_bt.shape
        top_k = self._config.distillation.top_k
        shape = (samples, length - 1, top_k)
        indices = np.broadcast_to(np.arange(top_k), shape).copy()
        logits = np.zeros(shape, np.float32)
        logsumexp = np.full(shape[:2], math.log(top_k), np.float32)
        spans, replies = _find_replies(tokens_bt)
        results = self._teacher.score(replies, 0 if is_sampled else top_k) if replies else []
        if is_sampled:
            results = [
                Logprobs(own.logprobs_t, reply.tokens[reply.start :, None], own.logprobs_t[:, None])
                for reply, own in zip(replies, results, strict=True)
            ]
        for (row, at), result in zip(spans, results, strict=True):
            part = slice(int(at[0]), int(at[-1]) + 1)
            # As in `TeacherTargets`: tokens sorted by id, and logits shifted so that the best is 0.
            order_tk = result.top_ids_tk.argsort(axis=1)
            best_t = result.top_logprobs_tk.max(axis=1)
            indices[row, part] = np.take_along_axis(result.top_ids_tk, order_tk, axis=1)
            sorted_tk = np.take_along_axis(result.top_logprobs_tk, order_tk, axis=1)
            logits[row, part] = sorted_tk - best_t[:, None]
            # a server's rounded probabilities may add up to more than 1, which students refuse
            mass_t = np.maximum(np.exp(sorted_tk).sum(axis=1), 1)
            logsumexp[row, part] = np.log(mass_t) - best_t
        return TeacherTargets.from_arrays(indices, logits, logsumexp, tokens_bt.device)


def _find_replies(tokens_bt: Tensor) -> tuple[list[tuple[int, Ids]], list[Reply]]:
    """Return the row and the predicting positions of each packed document, and its reply.

    Position i predicts token i + 1. A document without a predicted token is left out.
    """
    read_bt = to_ids(tokens_bt).numpy()
    begins_bt = find_begins(tokens_bt).numpy()
    spans = []
    replies = []
    for row, sample_t in enumerate(tokens_bt.numpy()):
        edges = sorted({0, *np.flatnonzero(begins_bt[row]).tolist(), len(sample_t)})
        for start, end in pairwise(edges):
            positions = start + np.flatnonzero(sample_t[start + 1 : end] >= 0)
            if len(positions):
                first_label = int(positions[0]) + 1
                last_label = int(positions[-1]) + 1
                spans.append((row, positions))
                replies.append(Reply(read_bt[row, start : last_label + 1], first_label - start))
    return spans, replies
