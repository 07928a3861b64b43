"""SignMuon: local Muon steps, published as sparse sign updates with error feedback.

For each local step, with clipped gradient g, momentum m and residual r:

    m = beta * m + (1 - beta) * g
    r -= lr * muon((1 - beta) * g + beta * m)

For each round of H local steps, with the outer momentum mu = 0.4 * (1 - 1 / H):

    step_size = (1 - mu) * lr * sign_step_scale * sqrt(H)
    s = sign(r) where (1 - mu) * |r| > step_size / 2, else 0
    r -= step_size * s

A round thus publishes the fraction 1 - mu of the residual, rounded to signs, and carries the rest
over. That is momentum on the outer step (A. Douillard et al., "DiLoCo", arXiv 2311.08105) with the
residual as its buffer. It is linear, so each trainer applies it before the mean, and peers have no
state to agree on but the weights.

The forward pass reads look-ahead weights, masters + (1 - mu) * (r + own updates not yet applied).
Optimizer state is reset at public rounds (`begin_round`), so that an update can be re-executed from
the block log.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor

from psyche_p2p.codec import SignSource, SignUpdate, StripeSum, VectorLayout, join_signs
from psyche_p2p.config import ModelConfig, OptimizerConfig
from psyche_p2p.errors import ModelError
from psyche_p2p.ids import Tier
from psyche_p2p.model.spec.tiers import UNIVERSAL, tier_width
from psyche_p2p.optim.aggregation import VECTOR_UNIT, Aggregate, Contribution, SignAggregator
from psyche_p2p.optim.muon import muon_step_
from psyche_p2p.optim.reputation import GradientSignSample, Reputation, RoundObservation

_EXPERT = ".experts."
OUTER_MOMENTUM = 0.4
"""Its limit for many local steps. After a single one, Muon's own momentum does as well."""
_LAST_GAINS = (2.0, 1.75, 1.5, 1.25)
"""Gains of the last steps before a reset, last step first: momentum is about to be lost."""
_AT_ONCE = 1 << 18  # parameters; stays in a core's cache
_ON_GPU = 1 << 26  # keeps temporaries small beside a large model


@dataclass(frozen=True, slots=True)
class _PendingUpdate:
    """This peer's update for a round that is not applied yet."""

    signs: SignUpdate
    step_size: float
    gradient_sample: GradientSignSample | None
    """A sample of the round's first gradient, against which other updates are checked."""


@dataclass(frozen=True, slots=True)
class OptimizerState:
    """A copy of the optimizer's state between two steps."""

    masters: Tensor
    momentum: Tensor
    residual: Tensor
    pending: Mapping[int, _PendingUpdate]
    window: tuple[int, int]


class SignMuon:
    """One peer's optimizer: agreed fp32 master weights in host memory, and a working copy.

    A round is `begin_round`, `local_steps` calls of `step`, then `make_update`; a peer that does
    not train in a round skips these. Every peer calls `apply` once a round, when the contributions
    are known, and only `apply` moves the masters. It may run in another thread, but not during
    `begin_round`, which alone reads them.
    """

    def __init__(
        self,
        config: OptimizerConfig,
        model: ModelConfig,
        parameters: Mapping[str, Tensor],
        tier: Tier = UNIVERSAL,
        *,
        offload_from: torch.device | None = None,
        has_state: bool = True,
        rng: np.random.Generator | None = None,
    ) -> None:
        """Rebind `parameters` to views of one working vector, keeping their values.

        They are all of the tier's tensors, or those that one rank owns, which applies no rounds.

        Args:
            offload_from: The device to which only a bf16 working copy of the parameters moves;
                optimizer state and gradients stay in host memory.
            has_state: False if other ranks hold the working copy, momentum and residual.
            rng: Source of the secret samples in `reputation.py`. Defaults to OS entropy; seed it
                only in tests and simulations.
        """
        self._config = config
        self._model = model
        self._width = tier_width(model, tier)
        """The number of FFN neurons that this peer trains."""
        self._aggregator = SignAggregator(model, tier)
        layout = self.layout = VectorLayout.of({name: p.shape for name, p in parameters.items()})
        first = torch.cat([parameters[name].detach().reshape(-1) for name in layout.shapes])
        is_resident = has_state and offload_from is None
        self._working = layout.split(first) if is_resident else {}
        if offload_from is not None:
            for name in layout.shapes:
                self._working[name] = parameters[name].detach().to(offload_from, torch.bfloat16)
        self._masters = first.to("cpu", copy=is_resident)
        self._lookahead_weights = first if is_resident else None
        """The working copy as one vector; None when offloading."""
        self._momentum = first.new_zeros(len(first) * has_state)
        self._residual = torch.zeros_like(self._momentum)
        self.masters = layout.split(self._masters)
        """The fp32 master weights, bit-identical on all peers."""
        for name, part in self._working.items():
            parameters[name].data = part
        self._pending: dict[int, _PendingUpdate] = {}
        self._gradient_sample: GradientSignSample | None = None
        self._rng = rng or np.random.default_rng()
        self.reputation = Reputation(self._rng)
        self._window = (-1, -1)
        self.learning_rate = 0.0
        self._stretch = 1
        self.local_steps = config.local_steps
        """The number of local steps that this peer takes in the current round."""
        self._steps_left = 0  # of the window
        self.dtype: torch.dtype | None = None
        """The dtype for orthogonalization; None to choose by device."""

    @torch.no_grad()
    def begin_round(
        self,
        epoch: int,
        round_index: int,
        learning_rate: float,
        stretch: int = 1,
        samples: int | None = None,
    ) -> None:
        """Reset state if a new reset interval begins, and compute the look-ahead weights.

        `stretch` multiplies the configured number of local steps. A peer with fewer `samples` than
        that takes one step for each.
        """
        window = (epoch, round_index // self._config.reset_interval_rounds)
        if window != self._window:
            self._window = window
            self._momentum.zero_()
            self._residual.zero_()
        self.learning_rate, self._stretch, self._gradient_sample = learning_rate, stretch, None
        rounds, steps = self._config.reset_interval_rounds, self._config.local_steps * stretch
        self.local_steps, share = min(steps, samples or steps), self._compute_share(stretch)
        self._steps_left = (rounds - round_index % rounds) * self.local_steps
        if self._lookahead_weights is None:
            self._send_working(share)
            return
        masters = self._read_masters(self._lookahead_weights)
        torch.add(masters, self._residual, alpha=share, out=self._lookahead_weights)
        for pending in self._pending.values():
            _move(self._lookahead_weights, pending.signs, share * pending.step_size)

    @torch.no_grad()
    def step(self, gradients: Mapping[str, Tensor]) -> None:
        """Take one local step. `gradients` are overwritten with the step."""
        gradients = without_idle_experts(gradients)
        scale = compute_clip_scale(gradients, self._config.clip_grad_norm)
        self._gradient_sample = self._gradient_sample or GradientSignSample.of(
            gradients, self.layout, self._rng
        )
        self.descend(gradients, scale)

    @torch.no_grad()
    def descend(self, gradients: Mapping[str, Tensor], scale: float) -> None:
        """Take a local step in these tensors, with the gradients clipped by `scale`."""
        layout, decay = self.layout, self._config.momentum
        momentum, residual = layout.split(self._momentum), layout.split(self._residual)
        for name, gradient in gradients.items():
            momentum[name].lerp_(gradient.mul_(scale), 1 - decay)
            gradient.lerp_(momentum[name], decay)
        device = next(iter(self._working.values())).device
        muon_step_(gradients, self.dtype, device)
        left = self._steps_left = max(0, self._steps_left - 1)
        rate = self.learning_rate * (_LAST_GAINS[left] if left < len(_LAST_GAINS) else 1)
        for name, step in gradients.items():
            residual[name].sub_(step, alpha=rate / VECTOR_UNIT if step.ndim < 2 else rate)
        if self.local_steps > 1:
            for name, step in gradients.items():
                working = self._working[name]
                working.sub_(step.to(working.device), alpha=rate)

    def keep_working(self) -> None:
        """Copy the working weights to the masters, to train alone and without sign updates."""
        for name, working in self._working.items():
            self.masters[name].copy_(working)

    def make_update(self, round_index: int) -> SignUpdate:
        """Choose the round's sign update and subtract it from the residual."""
        signs = self.choose_signs()
        self.commit_update(round_index, signs)
        return signs

    @torch.no_grad()
    def choose_signs(self) -> SignUpdate:
        """Return signs where the residual exceeds the threshold, or else at its largest element.

        An empty update is rejected, after which its trainer would restart forever.
        """
        limit = self._threshold
        parts = cut(self._residual.numel(), self._residual.device)
        signs = join_signs([_find_above(self._residual, part, limit) for part in parts])
        if len(signs) or not self.learning_rate:
            return signs
        ends = int(self._residual.argmax()), int(self._residual.argmin())
        largest = max(ends, key=lambda position: abs(float(self._residual[position])))
        return _find_above(self._residual, slice(largest, largest + 1), 0.0)

    def measure_peak(self) -> float:
        """Return the largest magnitude in the residual."""
        return float(torch.linalg.vector_norm(self._residual, math.inf))

    @torch.no_grad()
    def measure_distance(self, signs: SignUpdate) -> float:
        """Return how far the residual is from producing `signs`, summed over all parameters.

        The unit is the threshold: a matching parameter adds 0, a sign where the residual is zero
        adds 1, and a sign opposite to ours adds 2 or more.
        """
        limit = self._threshold
        positions = torch.from_numpy(signs.positions).to(self._residual.device)
        scaled = self._residual[positions] / limit
        published = (1 - scaled * torch.from_numpy(signs.values).to(scaled.device)).clamp(min=0)
        omitted = (self._residual.abs() / limit - 1).clamp_(min=0).index_fill_(0, positions, 0)
        return float(published.sum() + omitted.sum())

    @torch.no_grad()
    def commit_update(self, round_index: int, signs: SignUpdate) -> None:
        """Subtract `signs` from the residual, whether or not `choose_signs` produced them."""
        step_size = self._compute_step_size(self.learning_rate, self._stretch)
        for part in cut(self._residual.numel(), self._residual.device):
            here = signs.on(part)
            _move(self._residual[part], here, -step_size)
            if self._gradient_sample is not None:
                self._gradient_sample.hide(part.start, here)
        self._pending[round_index] = _PendingUpdate(signs, step_size, self._gradient_sample)

    @torch.no_grad()
    def apply(
        self,
        round_index: int,
        contributions: Sequence[Contribution[SignSource]],
        learning_rate: float,
        stretch: int = 1,
        fault_bound: int = 0,
        missing_samples: int = 0,
    ) -> tuple[bool, ...]:
        """Apply weight decay and a round's updates to the masters; return which were included.

        If this peer trained in the round, the updates also enter its `reputation`.
        """
        with self._watch(round_index, contributions, stretch) as observation:
            aggregate = self._aggregate(
                contributions, stretch, fault_bound, missing_samples, observation
            )
        if self._config.weight_decay and contributions:
            self._masters.mul_(self._compute_decay(learning_rate))
        self._aggregator.apply(
            self._masters, aggregate, self._compute_step_size(learning_rate, stretch)
        )
        self.forget_before(round_index + 1)
        return aggregate.included

    @torch.no_grad()
    def undo(
        self,
        contributions: Sequence[Contribution[SignSource]],
        learning_rate: float,
        stretch: int,
        fault_bound: int,
        missing_samples: int,
    ) -> None:
        """Revert a round on the masters, up to rounding error."""
        aggregate = self._aggregate(contributions, stretch, fault_bound, missing_samples)
        self._aggregator.apply(
            self._masters, aggregate, -self._compute_step_size(learning_rate, stretch)
        )
        if contributions:
            self._masters.div_(self._compute_decay(learning_rate))

    def observe_pieces(
        self,
        round_index: int,
        held: Sequence[tuple[Contribution[SignSource], Mapping[int, SignSource]]],
        shard_count: int,
        stretch: int = 1,
    ) -> None:
        """Before `apply_sums`, enter each update's held pieces, by shard, into `reputation`."""
        shards = self._aggregator.list_shards(shard_count)
        with self._watch(round_index, [update for update, _ in held], stretch, shard_count) as seen:
            if seen is None:
                return
            for update, pieces in held:
                for shard, piece in pieces.items():
                    observer = replace(seen, shard=shard)
                    self._aggregator.observe(update, piece, shards[shard], observer)

    @torch.no_grad()
    def apply_sums(
        self, round_index: int, sums: Iterable[StripeSum], learning_rate: float, stretch: int = 1
    ) -> tuple[bool, ...]:
        """Like `apply`, for a sharded round with at least one sum."""
        if self._config.weight_decay:
            self._masters.mul_(self._compute_decay(learning_rate))
        step_size = self._compute_step_size(learning_rate, stretch)
        included = self._aggregator.apply_sums(self._masters, sums, step_size)
        self.forget_before(round_index + 1)
        return included

    @torch.no_grad()
    def undo_sums(self, sums: Iterable[StripeSum], learning_rate: float, stretch: int) -> None:
        """Revert `apply_sums` on the masters, up to rounding error."""
        step_size = self._compute_step_size(learning_rate, stretch)
        self._aggregator.apply_sums(self._masters, sums, -step_size)
        self._masters.div_(self._compute_decay(learning_rate))

    @torch.no_grad()
    def add_share(
        self,
        place: int,
        later_rates: Sequence[float],
        contributions: Sequence[Contribution[SignSource]],
        learning_rate: float,
        stretch: int,
        fault_bound: int,
        missing_samples: int,
        *,
        sign: int,
        sums: Iterable[StripeSum] | None = None,
    ) -> None:
        """Add `sign` times what the update at `place` of a past round still moves the masters.

        That is its term of the round's sum, after the weight decay at `later_rates`. Outer momentum
        needs no correction, since a trainer's residual holds only its own steps. With the `sums` of
        one shard of a sharded round, only that update's piece of it is needed.
        """
        only = contributions[place]
        shares = (
            [self._aggregate(contributions, stretch, fault_bound, missing_samples, only=only)]
            if sums is None
            else self._aggregator.list_shares(contributions, only, sums, missing_samples)
        )
        left = math.prod(map(self._compute_decay, later_rates))
        step_size = self._compute_step_size(learning_rate, stretch)
        for share in shares:
            self._aggregator.apply(self._masters, share, sign * left * step_size)

    def state_dict(self) -> OptimizerState:
        """Return a copy of the state for `load_state_dict`."""
        return OptimizerState(
            self._masters.clone(),
            self._momentum.clone(),
            self._residual.clone(),
            dict(self._pending),
            self._window,
        )

    def load_state_dict(self, state: OptimizerState) -> None:
        """Restore a state from `state_dict`."""
        self._masters.copy_(state.masters)
        self._momentum.copy_(state.momentum)
        self._residual.copy_(state.residual)
        self._pending, self._window = dict(state.pending), state.window

    def reset_state(self) -> None:
        """Clear momentum, residual and pending updates, as a restart of the trainer would."""
        self._momentum.zero_()
        self._residual.zero_()
        self._pending = {}

    def forget_before(self, round_index: int) -> None:
        """Drop the pending updates of earlier rounds, whether or not they were included."""
        for index in [index for index in tuple(self._pending) if index < round_index]:
            del self._pending[index]

    def _aggregate(
        self,
        contributions: Sequence[Contribution[SignSource]],
        stretch: int,
        fault_bound: int,
        missing_samples: int,
        observation: RoundObservation | None = None,
        only: Contribution[SignSource] | None = None,
    ) -> Aggregate:
        return self._aggregator.aggregate(
            contributions,
            observation,
            fault_bound=fault_bound,
            missing_samples=missing_samples,
            local_steps=self._config.local_steps * stretch,
            only=only,
        )

    @contextmanager
    def _watch(
        self,
        round_index: int,
        contributions: Sequence[Contribution[SignSource]],
        stretch: int,
        shard_count: int = 1,
    ) -> Iterator[RoundObservation | None]:
        """Yield an observer if this peer trained in the round, and then enter what it saw."""
        pending = self._pending.get(round_index)
        if pending is None or pending.gradient_sample is None:
            yield None
            return
        seen = self.reputation.watch(
            pending.gradient_sample, self._can_judge, contributions, shard_count
        )
        yield seen
        trusted = {update.peer for update in contributions if update.is_trusted}
        signs_a_rate = self._config.local_steps * stretch / self._compute_step_size(1, stretch)
        self.reputation.on_round(round_index, seen.gains, seen.drifts, trusted, signs_a_rate)

    def _read_masters(self, working: Tensor) -> Tensor:
        """Return the masters on the device of `working`, which may be overwritten with them."""
        return self._masters if working.is_cpu else working.copy_(self._masters)

    def _can_judge(self, update: Contribution[SignSource]) -> bool:
        return sum(map(len, update.list_neurons(self._model.intermediate_size))) <= self._width

    @property
    def _threshold(self) -> float:
        """The residual that gives a sign; signs that move nothing are not worth their bytes."""
        step_size = self._compute_step_size(self.learning_rate, self._stretch)
        return step_size / 2 / self._compute_share(self._stretch) or math.inf

    def _compute_decay(self, learning_rate: float) -> float:
        """Return the factor by which a round's weight decay shrinks the masters."""
        decay = np.float32(learning_rate) * np.float32(self._config.weight_decay)
        return float(np.float32(1) - decay)

    def _compute_share(self, stretch: int) -> float:
        """Return 1 - mu: the fraction of the residual that a round publishes."""
        return 1 - OUTER_MOMENTUM * (1 - 1 / (self._config.local_steps * stretch))

    def _compute_step_size(self, learning_rate: float, stretch: int) -> float:
        """Return what a sign stands for. H noisy steps go about sqrt(H) times as far as one."""
        distance = self._config.sign_step_scale * math.sqrt(self._config.local_steps * stretch)
        return learning_rate * distance * self._compute_share(stretch)

    def _send_working(self, share: float) -> None:
        """Copy look-ahead weights to the offloaded model in chunks, rounding each once."""
        for name, whole in self._aggregator.layout.parts.items():
            target = self._working[name].view(-1)
            for part in cut(target.numel(), self._masters.device):
                here = slice(whole.start + part.start, whole.start + part.stop)
                ahead = torch.add(self._masters[here], self._residual[here], alpha=share)
                for pending in self._pending.values():
                    _move(ahead, pending.signs.on(here), share * pending.step_size)
                target[part].copy_(ahead)


def cut(size: int, device: torch.device) -> Iterator[slice]:
    """Yield slices of a vector, on the CPU small enough to stay in cache across operations."""
    at_once = _AT_ONCE if device.type == "cpu" else _ON_GPU
    for begin in range(0, size, at_once):
        yield slice(begin, min(begin + at_once, size))


def _find_above(vector: Tensor, part: slice, limit: float) -> SignUpdate:
    """Return the signs of elements beyond `limit`; numpy takes a third of torch's time."""
    if vector.is_cpu:
        values = vector[part].numpy()
        places = np.flatnonzero(np.abs(values) > np.float32(limit))
        return SignUpdate(places + part.start, values[places] < 0)
    positions_n = (vector[part].abs() > limit).nonzero().squeeze(1) + part.start
    return SignUpdate(positions_n.cpu().numpy(), (vector[positions_n] < 0).cpu().numpy())


def _move(vector: Tensor, signs: SignUpdate, step_size: float) -> None:
    steps = np.multiply(signs.values, step_size, dtype=np.float32)
    positions = torch.from_numpy(signs.positions).to(vector.device)
    vector.index_add_(0, positions, torch.from_numpy(steps).to(vector))


def without_idle_experts(gradients: Mapping[str, Tensor]) -> Mapping[str, Tensor]:
    """Drop the gradients of experts that got no token: stale momentum would move them."""
    experts = [name for name in gradients if _EXPERT in name]
    if not experts:
        return gradients
    are_busy = torch.stack([gradients[name].any() for name in experts]).tolist()
    idle = {name for name, is_busy in zip(experts, are_busy, strict=True) if not is_busy}
    return {name: gradient for name, gradient in gradients.items() if name not in idle}


def compute_clip_scale(gradients: Mapping[str, Tensor], max_norm: float) -> float:
    """Return the factor that clips the global gradient norm to `max_norm` (0: no clipping).

    Raises ModelError for a non-finite norm, before it can reach the optimizer state.
    """
    norms = torch.stack([torch.linalg.vector_norm(gradient) for gradient in gradients.values()])
    norm = float(torch.linalg.vector_norm(norms))
    if not math.isfinite(norm):
        raise ModelError(f"the gradient's norm is {norm}", "lower the learning rate")
    return min(1.0, max_norm / norm) if max_norm > 0 and norm > 0 else 1.0
