"""Train peers of all tiers in one process, without a network.

The optimizer, the codec and the aggregation are the package's. Trainers keep nothing between
rounds, so one replica and one model for each tier serve all peers. No time is measured.
`tools/compare` and the benchmarks of training build on this.
"""

import math
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from statistics import fmean
from typing import Any

import numpy as np
import torch
from torch import Tensor

from lab.dense import make_optimizer, take_step
from psyche_p2p.annotators.targets import make_targets
from psyche_p2p.codec import BLOCK
from psyche_p2p.common.ids import BatchInterval, Helper, Tier
from psyche_p2p.config import ModelConfig, RunConfig
from psyche_p2p.config.load import apply_changes, check_run_config
from psyche_p2p.coordinator.state.schedule import (
    compute_distillation_beta,
    compute_learning_rate,
    compute_momentum_permille,
)
from psyche_p2p.data.samples import SampleSource
from psyche_p2p.model.nn.feed_forward import compute_gate
from psyche_p2p.model.nn.lora import adapted_model
from psyche_p2p.model.nn.precision import Precision
from psyche_p2p.model.nn.transformer import Transformer, initial_state, model_from_state
from psyche_p2p.model.spec.tiers import (
    UNIVERSAL,
    Neurons,
    draw_neurons,
    slice_state,
    tier_width,
)
from psyche_p2p.objectives.distillation import plan_distillation, with_targets
from psyche_p2p.objectives.evaluation import evaluate
from psyche_p2p.objectives.objective import Batch, make_objective
from psyche_p2p.optim.aggregation import PeerUpdate, WeightedMean, list_stripes
from psyche_p2p.optim.muloco import take_early_steps
from psyche_p2p.optim.optimizer import LocalWork, Step, Tensors
from psyche_p2p.optim.pacer import Pacer
from psyche_p2p.optim.replica import Means, Replica
from psyche_p2p.optim.working import HelperCopy, WorkingCopy, compute_clip_scale
from psyche_p2p.training.gradients import GradientAccumulator
from psyche_p2p.training.ipc.rounds import count_local_steps
from psyche_p2p.training.quantizing import quantize_update
from psyche_p2p.training.state import count_frequencies
from psyche_p2p.wire.messages import Prefix

DEFAULT_BITS = {"adamw": 4, "muloco": 2}
"""The size of an update where `optimizer.bits` leaves it to the run."""
_TOKENS_AT_ONCE = 1024


def make_config(
    model: ModelConfig, length: int, samples: int, seed: int, changes: dict[str, Any]
) -> RunConfig:
    """Return a run of so many samples, of which a sixteenth warm up; `changes` override it."""
    values = {
        "run": {"name": "simulated", "total_tokens": samples * length, "seed": seed},
        "model": model.model_dump(),
        "data": {"provider": "tokens", "files": ("text",), "sequence_length": length},
        "schedule": {"warmup_tokens": samples * length // 16},
    }
    changed = apply_changes(values, {"data.shuffle_seed": seed} | changes)
    return check_run_config(changed, "the simulated run")


@dataclass(frozen=True, slots=True)
class Setting:
    """One simulated run, which ends with the last round that fits `run.total_tokens`."""

    config: RunConfig
    samples: SampleSource
    batches: tuple[int, ...]
    """Each peer's samples in a round."""
    tiers: tuple[int, ...] = ()
    """Each peer's tier; empty for all at tier 0."""
    groups: int = 1
    """With more than one, aggregation is sharded and the sums are quantized again."""
    helper_percents: tuple[int, ...] = ()
    """The percentage of each FFN that each peer of tier 0 trains as a helper; 0 for no helper."""
    pretrained: Mapping[str, Tensor] | None = None
    """The initial weights at tier 0, or with LoRA those of the base model."""
    momentum_permille: int | None = None
    """A constant outer momentum, in place of the protocol's."""
    early_steps: int = 0
    """The local steps of MuLoCo that precede the rebase. AdamW follows `optimizer.overlap`."""
    surplus_steps: int = 0
    """The further steps that a peer with enough samples takes."""
    device: str = "cpu"
    """Where the models compute. The replicated state stays on the host, as on a real peer."""
    micro_batch: int = sys.maxsize

    @property
    def rounds(self) -> int:
        return self.config.run.total_tokens // self.config.data.sequence_length // sum(self.batches)

    def compute_rate(self, index: int) -> float:
        size, config = sum(self.batches) * self.config.data.sequence_length, self.config
        tokens = range(index * size, (index + 1) * size)
        return float(compute_learning_rate(config.schedule, config.run.total_tokens, tokens))

    def list_batches(self, index: int) -> tuple[int, ...]:  # noqa: ARG002
        """Return each peer's number of samples in a round. A subclass may vary them."""
        return self.batches

    def count_early_steps(self, samples: int) -> int:
        """Scale the early steps to a peer, which takes fewer steps if it lacks the samples."""
        local_steps = self.config.optimizer.steps_per_round
        return self.early_steps * min(samples, local_steps) // local_steps

    def make_step(self, index: int) -> Step:
        """Return what the log would record for a round's replicated step."""
        batches = self.list_batches(index)
        momentum = self.momentum_permille
        if momentum is None:
            size = sum(batches)
            samples = range(index * size, (index + 1) * size)
            momentum = compute_momentum_permille(batches, samples, self.rounds * size)
        local_steps = self.config.optimizer.steps_per_round
        return Step(self.compute_rate(index), local_steps, batches, momentum)

    def predict_step(self, index: int) -> Step:
        """Return a round's step as the next round's `Lookahead` would describe it."""
        step = self.make_step(index)
        samples = sum(step.batches)
        trainers = round(samples**2 / sum(batch**2 for batch in step.batches))
        return replace(step, batches=(samples // trainers,) * trainers)

    def load_batches(self, index: int) -> tuple[Tensor, ...]:
        """Return each peer's samples of a round, which follow each other as in a run."""
        size = sum(self.batches)
        samples_bt = self.samples.train_samples(BatchInterval(index * size, (index + 1) * size))
        tokens_bt = torch.from_numpy(samples_bt).to(self.device)
        return torch.split(tokens_bt, list(self.list_batches(index)))

    def make_model(self, tier: Tier = UNIVERSAL) -> Transformer:
        """Build a model at the initial weights."""
        model = self.config.model
        state = initial_state(model, self.config.run.seed)
        if self.pretrained is not None and model.lora.rank:
            return adapted_model(model, state, self.pretrained.__getitem__).to(self.device)
        state |= {name: value.clone() for name, value in (self.pretrained or {}).items()}
        state = slice_state(state, tier_width(model, tier))
        return model_from_state(model, state, tier).to(self.device)

    def measure(
        self, model: Transformer, samples: int = 256, done: int | None = None
    ) -> list[float]:
        """Return a full model's held-out loss at each tier; only tier 0's if rounds are left."""
        config = self.config
        done = done or self.rounds
        tiers = () if done == self.rounds else (UNIVERSAL,)
        model.suffix_gate = compute_gate(config, done)
        tokens_bt = torch.from_numpy(self.samples.heldout_samples(0, samples)).to(self.device)
        parts = torch.split(tokens_bt, max(1, _TOKENS_AT_ONCE // config.data.sequence_length))
        return [round(result.loss, 4) for result in evaluate(model, parts, tiers=tiers)]


class Simulation:
    """The peers of a simulated run."""

    def __init__(self, setting: Setting) -> None:
        config = setting.config
        self._setting = setting
        self._objective = make_objective(config)
        self._tiers = [Tier(tier) for tier in setting.tiers or (0,) * len(setting.batches)]
        percents = setting.helper_percents or (0,) * len(setting.batches)
        self._helpers = [Helper(percent) if percent else None for percent in percents]
        self._models: dict[tuple[Tier, Helper | None], Transformer] = {}
        for tier, helper in {(UNIVERSAL, None), *zip(self._tiers, self._helpers, strict=True)}:
            self._models[tier, helper] = setting.make_model(tier)
            if helper is not None:
                self._models[tier, helper].resize(tier, helper)
        self._replica = Replica(
            config.optimizer, config.model, UNIVERSAL, sequence_length=config.data.sequence_length
        )
        for name, parameter in self._models[UNIVERSAL, None].named_parameters():
            self._replica.set_weight(name, parameter.detach().cpu().numpy())
        self._stripes = list_stripes(config.model, setting.groups)
        self._bits = config.optimizer.bits or DEFAULT_BITS[config.optimizer.name]
        self._count_tokens = cache(
            lambda: count_frequencies(setting.samples, config.model.vocab_size).to(setting.device)
        )
        self._round_losses: list[float] = []
        self.sent_bytes: list[int] = []
        """The size of each round's largest update."""

    def run(self) -> Transformer:
        """Train all rounds, and return the full model."""
        for _ in self.train_rounds():
            pass
        return self.load_full_model()

    def train_rounds(self) -> Iterator[float]:
        """Train round by round, and yield each one's mean training loss."""
        setting = self._setting
        optimizer = setting.config.optimizer
        # A gradient is computed before the previous step. Local steps rebase onto that step, so
        # here it is taken at once, after each peer has predicted it.
        is_delayed = optimizer.overlap and not optimizer.traits.has_local_steps
        updates: list[PeerUpdate] = []
        predictions: list[Tensors] = []
        for index in range(setting.rounds):
            step = setting.make_step(index)
            previous = updates
            updates = []
            self._round_losses.clear()
            for peer, tokens_bt in enumerate(setting.load_batches(index)):
                predicted = predictions[peer] if predictions else None
                if is_delayed and previous:
                    predicted = self._predict(index - 1, previous[peer])
                updates.append(self._train(peer, index, predicted, tokens_bt, step))
            self.sent_bytes.append(max(sum(map(len, u.stripes.values())) for u in updates))
            if is_delayed and previous:
                self._apply(index - 1, previous)
            if setting.early_steps:
                predictions = [self._predict(index, update) for update in updates]
            if not is_delayed or index + 1 == setting.rounds:
                self._apply(index, updates)
            yield fmean(self._round_losses or [math.nan])  # a researcher's rule may train nothing

    def _predict(self, index: int, own: PeerUpdate) -> Tensors:
        """Return the weights that one peer expects after a round's step, by its own update."""
        step = self._setting.predict_step(index)
        return _as_tensors(self._replica.look_ahead(self._widen(own), step))

    def _widen(self, update: PeerUpdate) -> Means:
        """Yield an update's values in the full model's shapes, with zeros beyond its tier."""
        for stripe in self._stripes:
            values_bk = np.zeros((stripe.count_blocks(UNIVERSAL), BLOCK), np.float32)
            values_bk[: stripe.count_blocks(update.tier)] = update.decode(stripe).expand()
            yield stripe, stripe.unpack(values_bk, UNIVERSAL)

    def _apply(self, index: int, updates: Sequence[PeerUpdate]) -> None:
        setting = self._setting
        self._replica.step(self._average(updates, setting.groups), setting.make_step(index))

    def _train(
        self, peer: int, index: int, predicted: Tensors | None, tokens_bt: Tensor, step: Step
    ) -> PeerUpdate:
        working, work, neurons = self._begin(peer, index, predicted, tokens_bt, step)
        update = working.complete(self._replica.optimizer.local(working, work))
        return self._publish(update, self._tiers[peer], step, tokens_bt, neurons)

    def _begin(
        self,
        peer: int,
        index: int,
        predicted: Tensors | None,
        tokens_bt: Tensor,
        step: Step,
        precision: Precision | None = None,
    ) -> tuple[WorkingCopy, LocalWork, Neurons]:
        """Load a peer's weights, and take its early steps, if any, from the predicted ones."""
        config, tier = self._setting.config, self._tiers[peer]
        helper = self._helpers[peer]
        model, clip = self._models[tier, helper], config.optimizer.max_grad_norm
        parameters, neurons = dict(model.named_parameters()), Neurons()
        if helper is not None:
            neurons = draw_neurons(
                config.model, helper, f"{config.run.seed} {peer}".encode(), index
            )
            working: WorkingCopy = HelperCopy(model, clip, lambda _: neurons)
        else:
            is_gated = config.distillation.suffix_gate.enabled
            working = WorkingCopy(parameters, clip, has_suffix_gate=is_gated)
        width = tier_width(config.model, tier)
        true = _as_tensors(self._replica.weights)
        working.load(slice_state(true if predicted is None else predicted, width))
        micro_batch = min(len(tokens_bt), self._setting.micro_batch)
        gradients = GradientAccumulator(config, model, micro_batch, print, precision)
        working.dtype = gradients.precision.dtype

        def backpropagate(part: slice) -> Tensors:
            batch = Batch(self._objective, tokens_bt[part])
            loss = gradients.compute(index, self._teach(index, batch) if tier else batch)
            self._round_losses.append(loss)
            return gradients.read()

        early_steps = self._setting.count_early_steps(len(tokens_bt))
        steps = step.local_steps + self._setting.surplus_steps
        work = LocalWork(
            len(tokens_bt),
            backpropagate,
            self._count_tokens,
            step.learning_rate,
            steps,
            Pacer(Prefix(len(tokens_bt), steps, early_steps)),
        )
        if predicted is not None and self._setting.early_steps:
            take_early_steps(working, work)
            early = working.pause(step.learning_rate)
            working.load(slice_state(true, width))
            working.rebase(early, step.learning_rate)
        return working, work, neurons

    def _publish(
        self, update: Tensors, tier: Tier, step: Step, tokens_bt: Tensor, neurons: Neurons
    ) -> PeerUpdate:
        taken = min(step.local_steps + self._setting.surplus_steps, len(tokens_bt))
        bound = self._replica.optimizer.compute_norm_bound(taken)
        scale = compute_clip_scale(update, bound)
        clipped = {name: tensor * scale for name, tensor in update.items()}
        parts = quantize_update(clipped, self._stripes, tier, self._bits, bound)
        stripes = {index: part.encode() for index, part in enumerate(parts)}
        steps = count_local_steps(self._setting.config, taken, len(tokens_bt))
        weight = self._objective.count(tokens_bt)
        return PeerUpdate(tier, stripes, weight, neurons=neurons, local_steps=steps)

    def _average(self, updates: Sequence[PeerUpdate], groups: int = 1) -> Means:
        mean = WeightedMean(self._setting.config.model, updates)
        for stripe in self._stripes:
            if groups == 1:
                yield stripe, mean.compute(stripe, UNIVERSAL)
            else:
                yield stripe, stripe.unpack(mean.reduce(stripe, self._bits).expand(), UNIVERSAL)

    def _teach(self, index: int, batch: Batch) -> Batch:
        config = self._setting.config
        if not (beta := compute_distillation_beta(config.distillation, index)):
            return batch
        teacher = self.load_full_model()
        teacher.suffix_gate = compute_gate(config, index)
        targets = make_targets(teacher, batch.tokens_bt, config.distillation)
        mass = targets.mean_top_mass(batch.tokens_bt)
        return with_targets(batch, plan_distillation(config.distillation, beta, mass), targets)

    def load_full_model(self) -> Transformer:
        """Return the full model at the replicated weights."""
        model = self._models[UNIVERSAL, None]
        WorkingCopy(dict(model.named_parameters()), 0.0).load(_as_tensors(self._replica.weights))
        return model


def train_dense(setting: Setting) -> Transformer:
    """Train the baseline: one model, with a step on all samples of each round."""
    model = setting.make_model()
    optimizer = make_optimizer("muon", model, setting.samples)
    for index in range(setting.rounds):
        tokens_bt = torch.cat(setting.load_batches(index))
        take_step(model, optimizer, tokens_bt, setting.compute_rate(index))
    return model


def _as_tensors(arrays: Mapping[str, Any]) -> Tensors:
    return {name: torch.from_numpy(array) for name, array in arrays.items()}
