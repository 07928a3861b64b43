"""The precision self-test: some models amplify bf16's rounding until their gradient is noise."""

from psyche_p2p.common.errors import ResourceError
from psyche_p2p.coordinator.state.rules import rules_of
from psyche_p2p.model.nn.precision import Precision
from psyche_p2p.objectives.objective import Batch
from psyche_p2p.optim.aggregation import list_stripes
from psyche_p2p.optim.optimizer import Tensors
from psyche_p2p.training.audits.distance import measure_distance
from psyche_p2p.training.batches import BatchMaker
from psyche_p2p.training.gradients import Emit, GradientAccumulator
from psyche_p2p.training.ipc.messages import ComputeUpdate, Warned
from psyche_p2p.training.quantizing import quantize_update
from psyche_p2p.training.ranks.sharded import ShardedModel
from psyche_p2p.training.state import TrainingState

MAX_ROUNDING = 0.1
"""The largest acceptable distance (`distance.py`) between a sample's gradient and its eager fp32
gradient. In bf16 that distance is usually 0.03 to 0.05.
"""
_BITS = 8
"""The bits per value to which the tested gradient is quantized, since `measure_distance` compares a
quantized update with an unquantized one.
"""
_NO_BOUND = 1e30
"""A norm bound so large that `quantize_update` does not shrink the gradient."""


class PrecisionTest:
    """A trainer's periodic comparison of one sample's gradient with the eager fp32 one."""

    def __init__(
        self, state: TrainingState, gradients: GradientAccumulator, batches: BatchMaker, emit: Emit
    ) -> None:
        self._state = state
        self._gradients = gradients
        self._batches = batches
        self._emit = emit
        self._next_round = 0

    def run_if_due(self, command: ComputeUpdate) -> None:
        """Give up torch.compile, then bf16, if the gradient is too far from fp32.

        This overwrites the working copy. A trainer with several ranks can change neither its
        precision nor its compilation, and so is not tested.
        """
        state = self._state
        gradients = self._gradients
        is_exact = gradients.precision is Precision.FLOAT32 and not gradients.compiles
        if is_exact or isinstance(state.model, ShardedModel) or command.round < self._next_round:
            return
        # torch.compile makes one graph for a single sample, and another for all larger sizes.
        sizes = (1, 2) if gradients.compiles and gradients.micro_batch > 1 else (1,)
        distance = 0.0
        try:
            for size in sizes:
                trial = self._batches.make_trial(size, command.batch.start)
                if not trial.count():  # all of it is masked, so the next round's sample is tested
                    return
                found = measure_rounding(state, command.round, trial, gradients, size)
                distance = max(distance, found)
        except ResourceError:  # a sample fits only in bf16, so there is nothing to change to
            self._next_round = command.round + rules_of(state.config).intervals.long_rounds
            return
        if distance > MAX_ROUNDING and gradients.compiles:
            gradients.stop_compiling(f"its gradient has a relative error of {distance:.2f}")
            self.run_if_due(command)
            return
        self._next_round = command.round + rules_of(state.config).intervals.long_rounds
        if distance > MAX_ROUNDING:
            gradients.precision = Precision.FLOAT32
            cause = f"this model's bf16 gradient has a relative error of {distance:.2f}"
            self._emit(Warned(f"{cause}: training in float32 from now on, which is slower"))


def measure_rounding(
    state: TrainingState, round_index: int, trial: Batch, own: GradientAccumulator, size: int
) -> float:
    """Return the distance of a gradient, as `own` computes it, from the eager fp32 one.

    The former takes micro-batches of `size`. The latter takes single samples, which need less room.
    """

    def compute(precision: Precision, micro_batch: int, *, compiles: bool = False) -> Tensors:
        gradients = GradientAccumulator(
            state.config, state.model, micro_batch, lambda _: None, precision, compiles=compiles
        )
        gradients.compute(round_index, trial)
        return state.working.complete(gradients.read())

    state.working.load(state.masters, round_index)
    stripes = list_stripes(state.config.model)
    found = compute(own.precision, size, compiles=own.compiles)
    rounded = quantize_update(found, stripes, state.tier, _BITS, _NO_BOUND)
    del found  # or the device would hold two gradients
    exact = {name: part.cpu() for name, part in compute(Precision.FLOAT32, 1).items()}
    return measure_distance(zip(stripes, rounded, strict=True), exact, state.tier)
