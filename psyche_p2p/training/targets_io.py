"""Teacher targets as blobs: a teacher makes and seals them, and a student validates and loads them.

Shape suffixes: b sample, t position.
"""

from __future__ import annotations

from dataclasses import replace

import torch
from torch import Tensor

from psyche_p2p.annotators.on_policy import join_rollouts, prepare_prompts
from psyche_p2p.annotators.targets import TeacherTargets, make_targets
from psyche_p2p.blobs import (
    BlobView,
    SealedBlob,
    expect_run_targets,
    read_layout,
    read_rollouts,
    read_teacher_targets,
    seal_teacher_targets,
    validate_blob,
)
from psyche_p2p.codec import TopLogits
from psyche_p2p.common.errors import ExitCode, LossDiverged, RemoteError, StorageError, Unavailable
from psyche_p2p.common.ids import BatchInterval, BlobHash, PeerId
from psyche_p2p.coordinator.state.schedule import is_on_policy_round
from psyche_p2p.member.effects import MakeTargets
from psyche_p2p.model.nn.feed_forward import compute_gate
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.objectives.distillation import plan_round, with_targets
from psyche_p2p.objectives.objective import Batch
from psyche_p2p.training.gradients import GradientAccumulator
from psyche_p2p.training.ipc.messages import ComputeUpdate, TargetsStored
from psyche_p2p.training.ipc.rounds import make_commitment
from psyche_p2p.training.state import TrainingState, make_origin


class MissingTargets(Unavailable):
    """A teacher's targets are not here. The round goes on without this student."""

    def __init__(self, batch: BatchInterval, teacher: PeerId | None, detail: str) -> None:
        super().__init__(
            f"no targets for batch {batch} from teacher {teacher or '(none)'}: {detail}",
            "see the teacher's log",
        )


class InvalidTargets(RemoteError):
    """A teacher's targets are not what the run's configuration says they are."""

    exit_code = ExitCode.INVALID

    def __init__(self, batch: BatchInterval, teacher: PeerId, detail: str) -> None:
        super().__init__(
            f"the targets for batch {batch} from teacher {teacher} are invalid: {detail}"
        )


def teach(
    state: TrainingState, command: MakeTargets, gradients: GradientAccumulator, param_round: int
) -> TargetsStored:
    """Compute the targets of a student's batch, and put them into the store.

    The run's model must have the weights after `param_round` rounds. It is the teacher itself,
    unless this peer is a named teacher with a model of its own.
    """
    if state.teacher is None:
        targets = _score_with_own_model(state, command, gradients)
        rollouts_bt = None
        metrics: dict[str, float] = {}
    else:
        targets, rollouts_bt, metrics = state.teacher.make_targets(
            command.round, command.batch, command.student_batches, state.samples
        )
    if not targets.is_finite():
        raise LossDiverged("the teacher's targets are not finite", "lower the learning rate")
    sealed = seal_targets(state, command, param_round, targets, rollouts_bt)
    state.store.pin(sealed.blob_hash, command.round)  # or a full store would evict it first
    state.store.add(sealed)
    return TargetsStored(make_commitment(sealed), metrics=metrics)


def _score_with_own_model(
    state: TrainingState, command: MakeTargets, gradients: GradientAccumulator
) -> TeacherTargets:
    tokens_bt = state.read_batch(command.batch).tokens_bt
    state.model.suffix_gate = compute_gate(state.config, command.round)

    def attempt() -> TeacherTargets:
        return make_targets(
            state.model,
            tokens_bt,
            state.config.distillation,
            micro_batch=gradients.micro_batch,
            precision=gradients.precision,
            pause=lambda _: state.cancellation.check(),
        )

    return gradients.fit_memory(command.round, attempt)


def seal_targets(
    state: TrainingState,
    command: MakeTargets,
    param_round: int,
    targets: TeacherTargets,
    rollouts_bt: Tensor | None = None,
) -> SealedBlob:
    """Serialize this trainer's targets for a student's batch as a blob."""
    top = TopLogits(*targets.to_arrays())
    rollouts = None if rollouts_bt is None else rollouts_bt.cpu().numpy()
    origin = replace(make_origin(state, command, state.peer, UNIVERSAL), param_round=param_round)
    return seal_teacher_targets(origin, top, state.config.model.vocab_size, rollouts)


def add_targets(state: TrainingState, command: ComputeUpdate, batch: Batch) -> Batch:
    """Add a student's teacher targets to its batch; on-policy, the rollouts too.

    Raises:
        MissingTargets: Required targets have not arrived; the student skips the round.
        InvalidTargets: The targets fail validation.
    """
    teacher = command.teacher
    signed = command.targets_commitment
    if teacher is None:
        raise MissingTargets(command.batch, None, "no tier 0 peer trains in this round")
    if signed is None:
        raise MissingTargets(command.batch, teacher, "they did not arrive")
    blob = signed.commitment.blob_hash
    tokens_bt, targets = _read_scored_batch(state, command, teacher, blob, batch.tokens_bt)
    plan = plan_round(state.config.distillation, command.round, targets.mean_top_mass(tokens_bt))
    return with_targets(replace(batch, tokens_bt=tokens_bt), plan, targets)


def _read_scored_batch(
    state: TrainingState,
    command: ComputeUpdate,
    teacher: PeerId,
    blob: BlobHash,
    tokens_bt: Tensor,
) -> tuple[Tensor, TeacherTargets]:
    """Return the tokens that the teacher scored (the data, or rollouts), and its targets."""
    config = state.config.distillation
    view = _read_targets(state, command, teacher, blob)
    if is_on_policy_round(config, command.round):
        # The blob has only the rollouts. The student derives the prompts as the teacher did.
        rollouts_bt = torch.from_numpy(read_rollouts(view)).to(tokens_bt.device)
        prompts_bt = prepare_prompts(
            tokens_bt, state.run_id, command.round, command.batch, config.on_policy
        )
        tokens_bt = join_rollouts(prompts_bt, rollouts_bt, config.on_policy)
    top = read_teacher_targets(view)
    targets = TeacherTargets.from_arrays(top.indices, top.logits, top.logsumexp, tokens_bt.device)
    return tokens_bt, targets


def _read_targets(
    state: TrainingState, command: ComputeUpdate, teacher: PeerId, blob: BlobHash
) -> BlobView:
    try:
        data = state.store.read(blob)
    except StorageError as error:
        raise MissingTargets(command.batch, teacher, error.cause) from error
    origin = make_origin(state, command, teacher, UNIVERSAL)
    reasons = validate_blob(data, expect_run_targets(state.config, origin))
    if reasons:
        raise InvalidTargets(command.batch, teacher, str(reasons[0]))
    return read_layout(data)
