"""Held-out evaluation, shared among the trainers, and the detection of a diverging loss.

Every evaluation covers the same first held-out samples. At each tier they are divided among the
trusted trainers of the last applied round, in proportion to their batches, so that all finish
together. Each gossips the loss of its share, and a point of the curve needs every share.

A gossiped loss is a claim. It alone neither stops a peer nor costs it a checkpoint: both also take
the samples that this peer measured itself, of which it has at least one.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from statistics import fmean
from typing import TypeAlias

from psyche_p2p import events
from psyche_p2p.config import RunConfig
from psyche_p2p.errors import LossDiverged
from psyche_p2p.ids import BatchInterval, PeerId, RoundIndex, Tier
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.member.inputs import HeldoutMeasured
from psyche_p2p.node.training.checkpoints import Checkpoints, count_eval_samples
from psyche_p2p.training.ipc import messages
from psyche_p2p.wire.messages import HeldoutLoss
from psyche_p2p.wire.records import Slot, Trust

_MAX_LOSS = 1e30  # so that sums stay finite
_LAST_WAIT_S = 2.0
"""The wait for the others' shares of the last evaluation, beyond twice the time of our own."""
_JUMP = 0.05
"""A rise of the held-out loss, in nats, that is worth an audit."""
_DIVERGED_STREAK = 2
"""Evaluations in a row with a loss far above its minimum, or commands with a non-finite one."""
Measure: TypeAlias = Callable[[messages.Evaluate], Awaitable[messages.Evaluated]]


def divide_heldout(slots: Iterable[Slot], tier: Tier, samples: int) -> dict[PeerId, BatchInterval]:
    """Divide the first held-out samples among the trainers that can run a tier, by batch size."""
    sizes = sorted((slot.trainer, slot.batch.size) for slot in slots if slot.paid_tier <= tier)
    shares, done, total = {}, 0, sum(size for _, size in sizes)
    for trainer, size in sizes:
        start, done = samples * done // total, done + size
        if start < (end := samples * done // total):
            shares[trainer] = BatchInterval(start, end)
    return shares


def is_far_above(loss: float, lowest: float) -> bool:
    """Return True if a loss is more than twice the lowest, and more than 1 above it."""
    return loss - lowest > max(1.0, abs(lowest))


@dataclass(slots=True)
class _Evaluation:
    """The part of an evaluation that this peer has done."""

    param_round: RoundIndex
    open_tiers: dict[Tier, dict[PeerId, BatchInterval]]
    """The division of each tier whose loss is not complete yet."""
    measured: dict[tuple[Tier, PeerId], HeldoutLoss] = field(default_factory=dict)
    """The shares that this peer computed, by the trainer that they were assigned to."""
    own_losses: dict[int, float] = field(default_factory=dict)
    """The losses at this peer's tier, by sample."""
    general_loss: float = 0.0


class Evaluator:
    """One peer's part in the evaluations of a run."""

    def __init__(
        self,
        config: RunConfig,
        me: PeerId,
        tier: Tier,
        heldout_count: int,
        history: RoundHistory,
        checkpoints: Checkpoints,
        dispatch: Callable[[HeldoutMeasured | events.Event], None],
    ) -> None:
        """`tier` is the largest model that the trainer can run."""
        self._config = config
        self._me = me
        self._tier = tier
        self._samples = min(count_eval_samples(config), heldout_count)
        self._history = history
        self._checkpoints = checkpoints
        self._dispatch = dispatch
        self._latest: _Evaluation | None = None
        self._claims: dict[RoundIndex, dict[tuple[Tier, PeerId], HeldoutLoss]] = {}
        self._is_complete = asyncio.Event()
        self.has_jumped = False
        """Set if the loss has risen since the evaluation before; the caller resets it."""
        self._lowest = self._last = math.inf
        self._own_lowest: dict[int, float] = {}
        self._high_streak = self._non_finite_streak = 0
        self._divergence = ""

    async def evaluate(self, measure: Measure, applied: RoundIndex, *, is_last: bool) -> None:
        """Compute and publish this peer's shares; only the last evaluation waits for the others'.

        The first and the last cover every tier and the general text, the others only the tiers that
        are trained.
        """
        is_repeated = self._latest is not None and self._latest.param_round == applied
        if not self._samples or (is_repeated and not is_last):
            return
        is_full, slots = is_last or applied == self._history.start_round, self._list_slots(applied)
        trained = {self._tier, *(slot.paid_tier for slot in slots)}
        tiers = map(Tier, range(self._tier, self._config.model.max_tier + 1))
        alone = {self._me: BatchInterval(0, self._samples)}
        divided = {
            tier: divide_heldout(slots, tier, self._samples) or alone
            for tier in tiers
            if is_full or tier in trained
        }
        clock = asyncio.get_running_loop().time
        evaluation, began_s = _Evaluation(applied, divided), clock()
        for tier in divided:
            await self._measure_own(measure, evaluation, tier, is_full=is_full)
        self._checkpoints.record_losses(applied, evaluation.own_losses)
        self._latest = evaluation
        self._tally()
        if is_last:
            await self._complete(measure, evaluation, 2 * (clock() - began_s) + _LAST_WAIT_S)

    async def _measure_own(
        self, measure: Measure, evaluation: _Evaluation, tier: Tier, *, is_full: bool
    ) -> None:
        share, is_own_tier = evaluation.open_tiers[tier].get(self._me), tier == self._tier
        if share is None and not is_own_tier:
            return
        samples = share or BatchInterval(0, 1)
        command = messages.Evaluate(samples.size, samples.start, (tier,), is_full and is_own_tier)
        evaluated = await measure(command)
        if is_own_tier:
            evaluation.own_losses = dict(enumerate(evaluated.sample_losses, samples.start))
            evaluation.general_loss = evaluated.general_loss
            if evaluated.metrics:
                self._dispatch(events.Metrics(evaluation.param_round, evaluated.metrics))
        if share is not None:
            loss, tokens = evaluated.losses[0], evaluated.tokens
            statement = HeldoutLoss(evaluation.param_round, tier, share, loss, tokens)
            evaluation.measured[tier, self._me] = statement
            self._dispatch(HeldoutMeasured(statement))

    async def _complete(self, measure: Measure, evaluation: _Evaluation, wait_s: float) -> None:
        """Wait for the missing shares, and then compute them here: the weights no longer change."""
        with suppress(asyncio.TimeoutError):
            await asyncio.wait_for(self._is_complete.wait(), wait_s)
        for tier, shares in list(evaluation.open_tiers.items()):
            for peer, share in shares.items():
                if self._find_share(evaluation, tier, peer, share) is None:
                    done = await measure(messages.Evaluate(share.size, share.start, (tier,)))
                    evaluation.measured[tier, peer] = HeldoutLoss(
                        evaluation.param_round, tier, share, done.losses[0], done.tokens
                    )
        self._tally()

    def on_claim(self, peer: PeerId, claim: HeldoutLoss) -> None:
        """Count another trainer's share, if it was entitled to one and the numbers are possible."""
        is_entitled = any(slot.trainer == peer for slot in self._list_slots(claim.param_round))
        most_tokens = claim.samples.size * self._config.data.sequence_length
        is_possible = 0 <= claim.loss <= _MAX_LOSS and claim.tokens <= most_tokens
        if is_entitled and is_possible and claim.tier <= self._config.model.max_tier:
            self._claims = {k: v for k, v in self._claims.items() if self._list_slots(k)}
            self._claims.setdefault(claim.param_round, {}).setdefault((claim.tier, peer), claim)
            self._tally()

    def _list_slots(self, applied: RoundIndex) -> list[Slot]:
        """List the trusted slots of the last applied round that delivered, or the first round's."""
        index = RoundIndex(max(self._history.start_round, applied - 1))
        closed = self._history.round(index) if index < applied else None
        delivered = None if closed is None else {blob.trainer for blob in closed.accepted}
        return [
            slot
            for slot in self._history.slots_of(index)
            if slot.trust in (Trust.TRUSTED, Trust.DELEGATED)
            and (delivered is None or slot.trainer in delivered)
        ]

    def _find_share(
        self, evaluation: _Evaluation, tier: Tier, peer: PeerId, samples: BatchInterval
    ) -> HeldoutLoss | None:
        claims = self._claims.get(evaluation.param_round, {})
        share = evaluation.measured.get((tier, peer)) or claims.get((tier, peer))
        return share if share is not None and share.samples == samples else None

    def _tally(self) -> None:
        """Report the loss of each tier whose shares are all here, weighted by their tokens."""
        if (evaluation := self._latest) is None:
            return
        for tier, shares in list(evaluation.open_tiers.items()):
            found = [self._find_share(evaluation, tier, *share) for share in shares.items()]
            parts = [share for share in found if share is not None]
            if len(parts) == len(shares):
                del evaluation.open_tiers[tier]
                if tokens := sum(part.tokens for part in parts):
                    loss = sum(part.loss * part.tokens for part in parts) / tokens
                    self._report(evaluation, tier, loss)
        if evaluation.open_tiers:
            self._is_complete.clear()
        else:
            self._is_complete.set()

    def _report(self, evaluation: _Evaluation, tier: Tier, loss: float) -> None:
        applied, is_own_tier = evaluation.param_round, tier == self._tier
        tokens, general_loss = self._history.tokens_after(applied), evaluation.general_loss
        self._dispatch(events.Evaluated(applied, tier, loss, tokens, general_loss * is_own_tier))
        if is_own_tier:
            self._checkpoints.record_losses(applied, evaluation.own_losses, loss)
            self._watch_heldout(loss, evaluation.own_losses)

    # Divergence

    def _watch_heldout(self, loss: float, own: Mapping[int, float]) -> None:
        lowest = self._own_lowest
        known = [sample for sample in own if sample in lowest]
        is_confirmed = bool(known) and is_far_above(
            fmean(own[sample] for sample in known), fmean(lowest[sample] for sample in known)
        )
        is_high = is_confirmed and is_far_above(loss, self._lowest)
        self._high_streak = self._high_streak + 1 if is_high else 0
        if self._high_streak >= _DIVERGED_STREAK:
            self._divergence = f"the held-out loss has risen from {self._lowest:.3f} to {loss:.3f}"
        self.has_jumped |= loss > self._last + _JUMP
        self._lowest, self._last = min(self._lowest, loss), loss
        lowest |= {sample: min(value, lowest.get(sample, value)) for sample, value in own.items()}

    def on_rewound(self) -> None:
        """Forget the losses so far: earlier weights may be far worse, or no longer diverged."""
        self._lowest = self._last = math.inf
        self._own_lowest, self._latest, self._divergence = {}, None, ""
        self._high_streak = self._non_finite_streak = 0

    def on_trained(self) -> None:
        """Record that a batch had a finite loss."""
        self._non_finite_streak = 0

    def on_non_finite(self, cause: str) -> None:
        """Record that the trainer computed a NaN or an infinity."""
        self._non_finite_streak += 1
        if self._non_finite_streak >= _DIVERGED_STREAK:
            self._divergence = cause

    def require_converging(self, learning_rate: float) -> None:
        """Raise LossDiverged if this peer's own measurements show that training has diverged."""
        if self._divergence:
            raise LossDiverged(
                f"training has diverged: {self._divergence}",
                f"create the run again with a learning rate below {learning_rate:g}: "
                f"psyche-peer run create --learning-rate {learning_rate / 4:g} ...",
            )
