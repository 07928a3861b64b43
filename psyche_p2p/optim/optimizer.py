"""One peer's optimizer: private Muon steps, of which it says what has grown large enough as votes.

What was not said yet is kept and counts in the next round (error feedback), and the forward pass
reads parameters that are ahead of the agreed ones by this peer's own wishes. All private memory
ends at public moments (`begin_round`), so that what a peer says follows from the run's log.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from psyche_p2p.codec import SignSource, SignUpdate, join_votes
from psyche_p2p.config import ModelConfig, OptimizerConfig
from psyche_p2p.errors import ModelError
from psyche_p2p.ids import Tier
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.optim.aggregation import VECTOR_UNIT, Aggregate, Contribution, SignAggregator, cut
from psyche_p2p.optim.muon import muon_step_
from psyche_p2p.optim.reputation import GradientSignSample, Reputation

_EXPERT = ".experts."
_OWN_SHARE = 2 / 3
"""How much the forward pass sees of own steps that the masters lack, said or not."""
_LAST_GAINS = (2.0, 1.75, 1.5, 1.25)
"""How much longer a window's last step is, and those before: momentum is about to be lost."""


@dataclass(frozen=True, slots=True)
class _Sent:
    """This peer's votes of a round that is not applied yet, and what each moves."""

    votes: SignUpdate
    unit: float
    slope: GradientSignSample | None
    """Where that round began: others' votes are held against it."""


@dataclass(frozen=True, slots=True)
class OptimizerState:
    """All that an optimizer knows between two steps, to come back to it."""

    masters: Tensor
    momentum: Tensor
    unsaid: Tensor
    sent: Mapping[int, _Sent]
    window: tuple[int, int]


class SignMuon:
    """Masters, in main memory, are what the run agrees on; the model has a working copy of them.

    A round is `begin_round`, then `local_steps` gradients given to `step`, then `make_update`. A
    peer that does not train in a round does none of these. `apply` comes once a round on every
    peer, whenever the round's contributions are known, and alone moves the masters. Another thread
    may do that, but not during `begin_round`, which alone reads them.
    """

    def __init__(
        self,
        config: OptimizerConfig,
        model: ModelConfig,
        parameters: Mapping[str, Tensor],
        tier: Tier = UNIVERSAL,
        *,
        places: Mapping[str, torch.device] | None = None,
    ) -> None:
        """The parameters, which a model reads, become parts of one vector and keep their values.

        If they are in main memory and each has another place, they alone move there, in half the
        precision; all else stays, and gradients are to come from main memory, too.
        """
        self._config = config
        self._tier = tier
        self._counter = SignAggregator(model, tier)
        layout = self._counter.layout
        first = torch.cat([parameters[name].detach().reshape(-1) for name in layout.shapes])
        if places is None:
            self._working = layout.split(first)
        else:
            self._working = {
                name: parameters[name].detach().to(places[name], torch.bfloat16)
                for name in layout.shapes
            }
        self._masters = first.to("cpu", copy=places is None)
        self._ahead = first if places is None else None
        """All of the working copy at once, if it is one vector."""
        self._momentum = torch.zeros_like(first)
        self._residual = torch.zeros_like(first)
        self.masters = layout.split(self._masters)
        """The float32 parameters that are bit-identical on all peers."""
        for name, part in self._working.items():
            parameters[name].data = part
        self._sent: dict[int, _Sent] = {}
        self._slope: GradientSignSample | None = None
        self.distrust = Reputation(layout, config.sign_step_scale)
        self._window = (-1, -1)
        self._learning_rate = 0.0
        self._stretch = 1
        self._steps_left = 0  # of the window
        self.dtype: torch.dtype | None = None
        """What steps are computed in; None for what suits the device."""

    @property
    def local_steps(self) -> int:
        """How many gradients the round takes that has begun."""
        return self._config.local_steps * self._stretch

    @torch.no_grad()
    def begin_round(
        self, epoch: int, round_index: int, learning_rate: float, stretch: int = 1
    ) -> None:
        """Forget what belongs to an earlier window, and set the parameters to train at.

        `stretch` is how many times the configured local steps the round has.
        """
        window = (epoch, round_index // self._config.reset_interval_rounds)
        if window != self._window:
            self._window = window
            self._momentum.zero_()
            self._residual.zero_()
        self._learning_rate, self._stretch, self._slope = learning_rate, stretch, None
        rounds = self._config.reset_interval_rounds
        self._steps_left = (rounds - round_index % rounds) * self.local_steps
        if self._ahead is None:
            self._send_working()
            return
        masters = self._masters if self._ahead.is_cpu else self._ahead.copy_(self._masters)
        torch.add(masters, self._residual, alpha=_OWN_SHARE, out=self._ahead)
        for sent in self._sent.values():
            _move(self._ahead, sent.votes, _OWN_SHARE * sent.unit)

    @torch.no_grad()
    def step(self, gradients: Mapping[str, Tensor]) -> None:
        """Take in the mean gradient of one local step, which is overwritten by the step itself."""
        gradients = without_idle_experts(gradients)
        scale = compute_clip_scale(gradients, self._config.clip_grad_norm)
        layout, decay = self._counter.layout, self._config.momentum
        self._slope = self._slope or GradientSignSample.of(gradients, layout)
        momentum, unsaid = layout.split(self._momentum), layout.split(self._residual)
        for name, gradient in gradients.items():
            momentum[name].lerp_(gradient.mul_(scale), 1 - decay)
            gradient.lerp_(momentum[name], decay)
        device = next(iter(self._working.values())).device
        muon_step_(gradients, self.dtype, device)
        left = self._steps_left = max(0, self._steps_left - 1)
        rate = self._learning_rate * (_LAST_GAINS[left] if left < len(_LAST_GAINS) else 1)
        for name, step in gradients.items():
            unsaid[name].sub_(step, alpha=rate / VECTOR_UNIT if step.ndim < 2 else rate)
        if self.local_steps > 1:
            for name, step in gradients.items():
                working = self._working[name]
                working.sub_(step.to(working.device), alpha=rate)

    def make_update(self, round_index: int) -> SignUpdate:
        """The round's votes, which count as said then."""
        votes = self.choose_votes()
        self.say(round_index, votes)
        return votes

    @torch.no_grad()
    def choose_votes(self) -> SignUpdate:
        """A vote wherever more than half a unit is unsaid; if that is nowhere, where most is.

        An update without votes is refused, after which its trainer would begin anew for ever.
        """
        unit = self._compute_unit(self._learning_rate, self._stretch)
        limit = unit / 2 or math.inf  # votes that move nothing are not worth their bytes
        parts = cut(self._residual.numel(), self._residual.device)
        votes = join_votes([_find_above(self._residual, part, limit) for part in parts])
        if len(votes) or not unit:
            return votes
        ends = int(self._residual.argmax()), int(self._residual.argmin())
        most = max(ends, key=lambda one: abs(float(self._residual[one])))
        return _find_above(self._residual, slice(most, most + 1), 0.0)

    @torch.no_grad()
    def measure_distance(self, votes: SignUpdate) -> float:
        """How far what is unsaid is from giving these votes, summed over all parameters.

        Each counts nothing if the vote is ours; 1 if we were halfway between yes and no and it was
        said, 2 and more if it is the opposite of ours.
        """
        limit = self._compute_unit(self._learning_rate, self._stretch) / 2 or math.inf
        positions = torch.from_numpy(votes.positions).to(self._residual.device)
        wishes = self._residual[positions] / limit
        heard = (1 - wishes * torch.from_numpy(votes.signs).to(wishes.device)).clamp(min=0)
        silent = (self._residual.abs() / limit - 1).clamp_(min=0).index_fill_(0, positions, 0)
        return float(heard.sum() + silent.sum())

    @torch.no_grad()
    def say(self, round_index: int, votes: SignUpdate) -> None:
        """These were the round's votes, whether `choose_votes` would have them or not."""
        unit = self._compute_unit(self._learning_rate, self._stretch)
        for part in cut(self._residual.numel(), self._residual.device):
            here = votes.on(part)
            _move(self._residual[part], here, -unit)
            if self._slope is not None:
                self._slope.hide(part.start, here)
        self._sent[round_index] = _Sent(votes, unit, self._slope)

    @torch.no_grad()
    def apply(
        self,
        round_index: int,
        contributions: Sequence[Contribution[SignSource]],
        learning_rate: float,
        stretch: int = 1,
        fault_bound: int = 0,
    ) -> tuple[bool, ...]:
        """Move the masters by a round's accepted contributions; says whose votes counted."""
        tally = self._count(round_index, contributions, fault_bound)
        decay = np.float32(learning_rate) * np.float32(self._config.weight_decay)
        if decay:
            self._masters.mul_(float(np.float32(1) - decay))
        self._counter.apply(self._masters, tally, self._compute_unit(learning_rate, stretch))
        self.forget_before(round_index + 1)
        return tally.counted

    @torch.no_grad()
    def undo(
        self,
        contributions: Sequence[Contribution[SignSource]],
        learning_rate: float,
        stretch: int,
        fault_bound: int,
    ) -> None:
        """Move the masters to where they were before a round, but for rounding."""
        tally = self._counter.count(contributions, fault_bound=fault_bound)
        self._counter.apply(self._masters, tally, -self._compute_unit(learning_rate, stretch))
        self._masters.div_(1 - learning_rate * self._config.weight_decay)

    def leave(self) -> OptimizerState:
        """What to give to `return_to`."""
        return OptimizerState(
            self._masters.clone(),
            self._momentum.clone(),
            self._residual.clone(),
            dict(self._sent),
            self._window,
        )

    def return_to(self, moment: OptimizerState) -> None:
        """Know again what was known then."""
        self._masters.copy_(moment.masters)
        self._momentum.copy_(moment.momentum)
        self._residual.copy_(moment.unsaid)
        self._sent, self._window = dict(moment.sent), moment.window

    def forget(self) -> None:
        """All private memory ends, as it does with a trainer's process."""
        self._momentum.zero_()
        self._residual.zero_()
        self._sent = {}

    def forget_before(self, round_index: int) -> None:
        """The masters have had all earlier rounds, whether our votes were among them or not."""
        for index in [one for one in tuple(self._sent) if one < round_index]:
            del self._sent[index]

    def _count(
        self, round_index: int, contributions: Sequence[Contribution[SignSource]], fault_bound: int
    ) -> Aggregate:
        """Count the votes; if we trained in this round, too, note where they lead."""
        sent = self._sent.get(round_index)
        if sent is None or sent.slope is None:
            return self._counter.count(contributions, fault_bound=fault_bound)
        sighting = self.distrust.watch(sent.slope, self._tier)
        tally = self._counter.count(contributions, sighting, fault_bound=fault_bound)
        untrusted = {update.peer for update in contributions if not update.is_trusted}
        self.distrust.on_round(round_index, sighting.ways, sighting.drifts, untrusted)
        return tally

    def _compute_unit(self, learning_rate: float, stretch: int) -> float:
        """What a parameter moves by if everybody holds it and says the same."""
        return learning_rate * self._config.sign_step_scale * self._config.local_steps * stretch

    def _send_working(self) -> None:
        """The same for parameters that are elsewhere, in portions, each rounded once."""
        for name, whole in self._counter.layout.parts.items():
            target = self._working[name].view(-1)
            for part in cut(target.numel(), self._masters.device):
                here = slice(whole.start + part.start, whole.start + part.stop)
                ahead = torch.add(self._masters[here], self._residual[here], alpha=_OWN_SHARE)
                for sent in self._sent.values():
                    _move(ahead, sent.votes.on(here), _OWN_SHARE * sent.unit)
                target[part].copy_(ahead)


def _find_above(vector: Tensor, part: slice, limit: float) -> SignUpdate:
    """Votes for what is further from 0 than this; numpy finds them in a third of torch's time."""
    if vector.is_cpu:
        values = vector[part].numpy()
        places = np.flatnonzero(np.abs(values) > np.float32(limit))
        return SignUpdate(places + part.start, values[places] < 0)
    found = (vector[part].abs() > limit).nonzero().squeeze(1) + part.start
    return SignUpdate(found.cpu().numpy(), (vector[found] < 0).cpu().numpy())


def _move(vector: Tensor, votes: SignUpdate, unit: float) -> None:
    steps = np.multiply(votes.signs, unit, dtype=np.float32)
    positions = torch.from_numpy(votes.positions).to(vector.device)
    vector.index_add_(0, positions, torch.from_numpy(steps).to(vector))


def without_idle_experts(gradients: Mapping[str, Tensor]) -> Mapping[str, Tensor]:
    """All but those of experts that no token came to: their old momentum would move them on."""
    experts = [name for name in gradients if _EXPERT in name]
    if not experts:
        return gradients
    are_busy = torch.stack([gradients[name].any() for name in experts]).tolist()
    idle = {name for name, is_busy in zip(experts, are_busy, strict=True) if not is_busy}
    return {name: gradient for name, gradient in gradients.items() if name not in idle}


def compute_clip_scale(gradients: Mapping[str, Tensor], max_norm: float) -> float:
    """What to multiply gradients by so that their global norm is at most `max_norm` (0: any).

    A norm that is not finite is an error, before it can reach the private memory.
    """
    norms = torch.stack([torch.linalg.vector_norm(gradient) for gradient in gradients.values()])
    norm = float(torch.linalg.vector_norm(norms))
    if not math.isfinite(norm):
        raise ModelError(f"the gradient's norm is {norm}", "lower the learning rate")
    return min(1.0, max_norm / norm) if max_norm > 0 and norm > 0 else 1.0
