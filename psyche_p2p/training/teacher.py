"""A run's named teacher, which has a model of its own that may be far larger than the run's.

It scores the students' data, or generates rollouts of the run's model and scores those.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from psyche_p2p.annotators.on_policy import (
    choose_tokens,
    derive_uniforms,
    find_starts,
    join_rollouts,
    measure_rollouts,
    prepare_prompts,
)
from psyche_p2p.annotators.rollouts import generate_rollouts
from psyche_p2p.annotators.targets import TeacherTargets
from psyche_p2p.annotators.teachers import (
    Api,
    ModelTeacher,
    Reply,
    ServerTeacher,
    Teacher,
    require_plain_logits,
)
from psyche_p2p.config import ModelConfig, RunConfig, run_id
from psyche_p2p.coordinator.state.schedule import is_on_policy_round
from psyche_p2p.data.samples import SampleSource
from psyche_p2p.errors import ModelError
from psyche_p2p.ids import BatchInterval, RoundIndex
from psyche_p2p.model.nn.hf_decoder import build_hf_model, read_hf_config
from psyche_p2p.model.nn.lora import add_adapters
from psyche_p2p.model.nn.moe import fuse_experts
from psyche_p2p.model.spec.hf_names import with_hf_names
from psyche_p2p.model.spec.lora import without_adapter
from psyche_p2p.model.spec.packing import find_begins, to_ids
from psyche_p2p.training.devices.select import choose_device
from psyche_p2p.training.ipc.messages import Setup
from psyche_p2p.training.lora_base import FrozenBase

_NO_STOP = -1
_ROLLOUT_BATCH_SIZE = 64
_PAUSES_S = (1.0,)


def open_teacher(place: str, api: Api, device: str, vocab_size: int) -> Teacher:
    """Open the teacher at `place`: a server's URL, or a local model directory."""
    if place.startswith(("http://", "https://")):
        return ServerTeacher(place, api, vocab_size)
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


def open_run_teacher(
    config: RunConfig, setup: Setup, device: torch.device, base: FrozenBase | None
) -> RunTeacher | None:
    """Open this trainer's teacher model; None if the peer is not a named teacher."""
    if not setup.teacher:
        return None
    teacher = open_teacher(setup.teacher, setup.teacher_api, str(device), config.model.vocab_size)
    if isinstance(teacher, ServerTeacher):  # the run goes on, and the next round is another chance
        teacher.pauses_s, teacher.timeout_s = _PAUSES_S, config.distillation.targets_wait_s
    return RunTeacher(config, teacher, base)


class RunTeacher:
    """A producer of teacher targets for students' batches."""

    def __init__(self, config: RunConfig, teacher: Teacher, base: FrozenBase | None = None) -> None:
        """`base` is the frozen base model of a LoRA run."""
        self._config = config
        self._run_id = run_id(config)
        self._teacher = teacher
        is_on_policy = config.distillation.on_policy.enabled
        self._rollout_model = RolloutModel(config.model, base) if is_on_policy else None
        self._rollouts: dict[tuple[RoundIndex, BatchInterval], Tensor] = {}
        """Generated rollouts of the batches that have not been scored yet."""

    def sync_weights(self, masters: Mapping[str, Tensor], device: torch.device) -> None:
        """Sync the rollout model to the run's master weights."""
        if self._rollout_model is not None:
            self._rollout_model.sync_weights(masters, device)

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
        prompts_bt, config = self._prompts(round_index, batch, samples), self._config.distillation
        joined_bt = join_rollouts(prompts_bt, rollouts_bt, config.on_policy)
        return self._score(joined_bt), rollouts_bt, measure_rollouts(joined_bt, config.on_policy)

    def _prompts(
        self, round_index: RoundIndex, batch: BatchInterval, samples: SampleSource
    ) -> Tensor:
        data_bt = torch.from_numpy(samples.train_samples(batch))
        config = self._config.distillation.on_policy
        return prepare_prompts(data_bt, self._run_id, round_index, batch, config)

    def _generate_rollouts(
        self, round_index: RoundIndex, batches: Collection[BatchInterval], samples: SampleSource
    ) -> dict[tuple[RoundIndex, BatchInterval], Tensor]:
        assert self._rollout_model is not None, "the configuration enables on-policy distillation"
        config = self._config.distillation.on_policy
        tokens_bt = torch.cat([self._prompts(round_index, batch, samples) for batch in batches])
        length = tokens_bt.shape[1]
        uniforms = [derive_uniforms(self._run_id, round_index, batch, length) for batch in batches]
        uniforms_bt = torch.from_numpy(np.concatenate(uniforms))
        starts = find_starts(tokens_bt, config).tolist()
        read_bt = to_ids(tokens_bt).numpy()
        rollouts_bt = torch.zeros_like(tokens_bt)
        # group prompts by length: a micro-batch runs until its longest rollout ends
        by_length = sorted((start, row) for row, start in enumerate(starts) if start < length)
        for first in range(0, len(by_length), _ROLLOUT_BATCH_SIZE):
            rows = [row for _, row in by_length[first : first + _ROLLOUT_BATCH_SIZE]]
            prompts = [read_bt[row, : starts[row]] for row in rows]
            max_new_tokens = length - min(map(len, prompts))
            rollouts = self._rollout_model.generate(
                prompts, uniforms_bt[rows], config.stop_token, max_new_tokens
            )
            for row, tokens in zip(rows, rollouts, strict=True):
                generated = torch.from_numpy(tokens[: length - starts[row]])
                rollouts_bt[row, starts[row] : starts[row] + len(generated)] = generated
        sizes = [batch.size for batch in batches]
        parts = torch.split(rollouts_bt, sizes)
        return {(round_index, batch): part for batch, part in zip(batches, parts, strict=True)}

    def _score(self, tokens_bt: Tensor) -> TeacherTargets:
        """Score the unmasked span of each sample; other positions get uniform top-k targets."""
        samples, length = tokens_bt.shape
        top_k = self._config.distillation.top_k
        shape = (samples, length - 1, top_k)
        indices = np.broadcast_to(np.arange(top_k), shape).copy()
        logits = np.zeros(shape, np.float32)
        logsumexp = np.full(shape[:2], math.log(top_k), np.float32)
        read_bt = to_ids(tokens_bt).numpy()
        begins_bt, spans, replies = find_begins(tokens_bt).numpy(), [], []
        for row, sample_t in enumerate(tokens_bt.numpy()):
            starts = sorted({0, *np.flatnonzero(begins_bt[row]).tolist(), length})
            for start, end in pairwise(starts):  # each packed document by itself
                if len(at := start + np.flatnonzero(sample_t[start + 1 : end] >= 0)):
                    spans.append((row, at))
                    replies.append(Reply(read_bt[row, start : at[-1] + 2], int(at[0]) + 1 - start))
        results = self._teacher.score(replies, top_k) if replies else []
        for (row, at), result in zip(spans, results, strict=True):
            part = slice(int(at[0]), int(at[-1]) + 1)
            order_tk, best_t1 = (
                result.top_ids_tk.argsort(axis=1),
                result.top_logprobs_tk.max(axis=1),
            )
            indices[row, part] = np.take_along_axis(result.top_ids_tk, order_tk, axis=1)
            sorted_tk = np.take_along_axis(result.top_logprobs_tk, order_tk, axis=1)
            logits[row, part], logsumexp[row, part] = sorted_tk - best_t1[:, None], -best_t1
        return TeacherTargets.from_arrays(indices, logits, logsumexp, tokens_bt.device)


class RolloutModel:
    """The run's model in transformers' implementation, for generation with a KV cache."""

    def __init__(self, config: ModelConfig, base: FrozenBase | None = None) -> None:
        plain = without_adapter(config)
        self.model = build_hf_model(plain, config.intermediate_size, has_head=True)
        self._values, self._experts = read_hf_config(config), config.num_experts
        if base is not None:
            self._fill(base.checkpoint.read_state())
            self.model.tie_weights()
            add_adapters(self.model, config, base.form.precision)

    def sync_weights(self, masters: Mapping[str, Tensor], device: torch.device) -> None:
        self.model.to(device)
        self._fill(masters)
        self.model.tie_weights()

    def _fill(self, state: Mapping[str, Tensor]) -> None:
        named = with_hf_names(fuse_experts(state, self._experts), self._values)
        report = self.model.load_state_dict(named, strict=False)
        if report.unexpected_keys:
            cause = f"transformers does not know {report.unexpected_keys[0]!r}"
            raise ModelError(f"{cause} of this run's model", "install the version in the lock")

    def generate(
        self, prompts: list[Any], uniforms_bt: Tensor, stop_token: int, max_new_tokens: int
    ) -> list[Any]:
        """Generate a rollout for each prompt, sampling with the given uniforms."""

        def choose(log_p_bv: Tensor, step: int) -> Tensor:
            return choose_tokens(log_p_bv, uniforms_bt[:, step])

        stop = stop_token or _NO_STOP
        return [
            rollout.tokens
            for rollout in generate_rollouts(self.model, prompts, stop, max_new_tokens, choose)
        ]
