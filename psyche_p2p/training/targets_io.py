"""Teacher targets as blobs: a teacher makes and seals them, and a student validates and loads them.

Shape suffixes: b sample, t position.
"""

from dataclasses import replace

from psyche_p2p.annotators.targets import TeacherTargets, make_targets
from psyche_p2p.blobs import (
    BlobView,
    SealedBlob,
    expect_run_targets,
    read_layout,
    read_teacher_targets,
    seal_teacher_targets,
    validate_blob,
)
from psyche_p2p.codec import TopLogits
from psyche_p2p.common.errors import ExitCode, LossDiverged, RemoteError, StorageError, Unavailable
from psyche_p2p.common.ids import BatchInterval, BlobHash, PeerId
from psyche_p2p.member.effects import MakeTargets
from psyche_p2p.model.nn.feed_forward import compute_gate
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.objectives.distillation import plan_round, with_targets
from psyche_p2p.objectives.objective import Batch
from psyche_p2p.training.gradients import GradientAccumulator
from psyche_p2p.training.ipc.messages import ComputeUpdate, TargetsStored
from psyche_p2p.training.ipc.rounds import make_commitment
from psyche_p2p.training.state import TrainingState, make_origin
from psyche_p2p.wire.messages import Arithmetic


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

    The run's model, which is the teacher, must have the weights after `param_round` rounds.
    """
    targets = _score(state, command, gradients)
    if not targets.is_finite():
        raise LossDiverged("the teacher's targets are not finite", "lower the learning rate")
    # Running out of memory repeats all micro-batches, so they have one arithmetic.
    arithmetic = gradients.describe(samples=command.batch.size)
    sealed = seal_targets(state, command, param_round, targets, arithmetic)
    state.store.pin(sealed.blob_hash, command.round)  # or a full store would evict it first
    state.store.add(sealed)
    return TargetsStored(make_commitment(sealed))


def _score(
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
    arithmetic: Arithmetic | None = None,
) -> SealedBlob:
    """Serialize this trainer's targets for a student's batch as a blob."""
    top = TopLogits(*targets.to_arrays())
    origin = make_origin(state, command, state.peer, UNIVERSAL)
    origin = replace(origin, param_round=param_round, arithmetic=arithmetic)
    return seal_teacher_targets(origin, top, state.config.model.vocab_size)


def add_targets(state: TrainingState, command: ComputeUpdate, batch: Batch) -> Batch:
    """Add a student's teacher targets to its batch.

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
    top = read_teacher_targets(_read_targets(state, command, teacher, signed.commitment.blob_hash))
    targets = TeacherTargets.from_arrays(top.indices, top.logits, top.logsumexp, state.device)
    mass = targets.mean_top_mass(batch.tokens_bt)
    return with_targets(batch, plan_round(state.config.distillation, command.round, mass), targets)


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
