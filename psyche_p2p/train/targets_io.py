"""Targets between two trainers: a teacher's into a blob, a student's out of one."""

from __future__ import annotations

import secrets

import torch
import torch.nn.functional as F
from torch import Tensor

from psyche_p2p.blobs import (
    BlobView,
    Origin,
    SealedBlob,
    expect_run_targets,
    read_answers,
    read_layout,
    read_teacher_targets,
    seal_run_targets,
    validate_blob,
)
from psyche_p2p.codec import TopLogits
from psyche_p2p.coordinator.state.schedule import has_answers, needs_targets
from psyche_p2p.distill.loss import StudentLoss, plan_round
from psyche_p2p.distill.on_policy import Doubt, draw_numbers, join_answers, pose_questions
from psyche_p2p.distill.targets import TeacherTargets
from psyche_p2p.errors import ExitCode, RemoteError, StorageError, Unavailable
from psyche_p2p.ids import BatchInterval, BlobHash, EpochIndex, PeerId, RoundIndex, Tier
from psyche_p2p.model.nn.loss import IGNORED, split_tokens
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.train.ipc.messages import Compare, MakeTargets, Train
from psyche_p2p.train.state import TrainingState

_LOOKED_AT, _POSITIONS_AT_ONCE = 1024, 128


class MissingTargets(Unavailable):
    """A teacher's targets did not come in time. The round goes on without this student."""

    def __init__(self, batch: BatchInterval, teacher: PeerId | None, detail: str) -> None:
        super().__init__(
            f"no targets for batch {batch} from teacher {teacher or '(none)'}: {detail}",
            "the next round has another teacher; raise distillation.targets_wait_s if this recurs",
        )
        self.batch = batch
        self.teacher = teacher


class InvalidTargets(RemoteError):
    """A teacher's targets are not what the run's configuration says they are."""

    exit_code = ExitCode.INVALID

    def __init__(self, batch: BatchInterval, teacher: PeerId, detail: str) -> None:
        super().__init__(
            f"the targets for batch {batch} from teacher {teacher} are invalid: {detail}"
        )
        self.batch = batch
        self.teacher = teacher


def seal_targets(
    state: TrainingState,
    command: MakeTargets,
    targets: TeacherTargets,
    answers_bt: Tensor | None = None,
) -> SealedBlob:
    """The blob of this trainer's targets for a student's batch."""
    top = TopLogits(*targets.to_arrays())
    answers = None if answers_bt is None else answers_bt.cpu().numpy()
    return seal_run_targets(state.config, _origin(state, command, state.peer), top, answers)


def load_lesson(
    state: TrainingState, command: Train, tokens_bt: Tensor
) -> tuple[Tensor, StudentLoss | None]:
    """What a trainer learns from in this round, and with which loss; None for plain training.

    MissingTargets or InvalidTargets if it needs targets and cannot have them: then it does not
    train at all. But the data will do in place of a teacher with a model of its own.
    """
    config = state.config.distillation
    is_taught = bool(command.targets) if config.teachers else state.tier != UNIVERSAL
    if not is_taught or not needs_targets(config, command.round):
        return tokens_bt, None
    tokens_bt, targets = read_lesson(state, command, tokens_bt)
    plan = plan_round(config, command.round, targets.mean_top_mass())
    return tokens_bt, StudentLoss(plan, targets)


def read_lesson(
    state: TrainingState, command: Train | Compare, tokens_bt: Tensor
) -> tuple[Tensor, TeacherTargets]:
    """What a teacher has judged, the batch's data or answers to it, and what it said."""
    config, view = state.config.distillation, _read_targets(state, command)
    if has_answers(config, command.round):
        answers_bt = torch.from_numpy(read_answers(view)).to(tokens_bt.device)
        round_index, batch = RoundIndex(command.round), _batch(command)
        tokens_bt = pose_questions(tokens_bt, state.run_id, round_index, batch, config.answers)
        tokens_bt = join_answers(tokens_bt, answers_bt, config.answers)
    top = read_teacher_targets(view)
    arrays = top.indices, top.logits, top.logsumexp
    return tokens_bt, TeacherTargets.from_arrays(*arrays, tokens_bt.device)


@torch.no_grad()
def doubt_answers(state: TrainingState, command: Train, tokens_bt: Tensor) -> float:
    """Look at one answer of a batch, whichever: did the run's model say that by its numbers?

    The model's parameters are the agreed ones; what comes is `Doubt.share`.
    """
    place = secrets.randbelow(len(tokens_bt))
    inputs_bt, words_bt = split_tokens(tokens_bt[place : place + 1])
    counts_t = words_bt[0] != IGNORED
    sample = BatchInterval(command.batch_start + place, command.batch_start + place + 1)
    count = min(_LOOKED_AT, int(counts_t.sum()))
    numbers_t = torch.from_numpy(
        draw_numbers(state.run_id, RoundIndex(command.round), sample, count)[0]
    )
    hidden_td = state.model.hidden(inputs_bt)[0, counts_t][:count]
    words_t, doubt = words_bt[0, counts_t][:count], Doubt()
    for first in range(0, count, _POSITIONS_AT_ONCE):
        part = slice(first, first + _POSITIONS_AT_ONCE)
        logits_tv = F.linear(hidden_td[part], state.model.output_weight)
        doubt.look(logits_tv.float().log_softmax(dim=1), words_t[part], numbers_t[part])
    return doubt.share


def _read_targets(state: TrainingState, command: Train | Compare) -> BlobView:
    batch, teacher = _batch(command), PeerId(command.teacher)
    if not command.teacher:
        raise MissingTargets(batch, None, "nobody of tier 0 trains in this round")
    if not command.targets:
        raise MissingTargets(batch, teacher, "they did not come in time")
    try:
        data = state.store.read(BlobHash(bytes.fromhex(command.targets)))
    except StorageError as error:
        raise MissingTargets(batch, teacher, error.cause) from error
    reasons = validate_blob(
        data, expect_run_targets(state.config, _origin(state, command, teacher))
    )
    if reasons:
        raise InvalidTargets(batch, teacher, str(reasons[0]))
    return read_layout(data)


def _origin(
    state: TrainingState, command: Train | MakeTargets | Compare, teacher: PeerId
) -> Origin:
    return Origin(
        run_id=state.run_id,
        epoch=EpochIndex(command.epoch),
        round=RoundIndex(command.round),
        tier=Tier(UNIVERSAL),
        schema_hash=state.schema_hash,
        batch=_batch(command),
        producer=teacher,
    )


def _batch(command: Train | MakeTargets | Compare) -> BatchInterval:
    return BatchInterval(command.batch_start, command.batch_end)
