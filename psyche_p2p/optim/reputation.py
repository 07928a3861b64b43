"""Local reputation: the peers that this trainer reports. Peers need not agree on it.

An attacker that has read a round's other updates can pass every public filter. So each trainer
lists in its updates the peers that it distrusts, and enough reports exclude an update
(`aggregation.py`). A peer is reported for any of three reasons:

- The gradient test (like the server's in C. Xie et al., "Zeno", arXiv 1805.10032). With x_k the
  peer's downhill minus its uphill signs k rounds ago, on an unpublished local gradient,
  z = sum d^k x_k / sqrt(sum (d^k x_k)^2) is below -3, for token tensors or for hidden matrices.
- Drift: its signs move a hidden matrix along one singular direction faster than two Muon steps.
- It failed an audit by this trainer.

Neither limit depends on other peers or on batch sizes, and both tests work on any stripe of the
parameters. In a sharded round they see the pieces that this peer holds, each shard apart. The
sampled coordinates and start directions must stay secret. They come from an injected generator,
never from the global ones, which user code may seed.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from psyche_p2p.codec import SignSource, SignUpdate, VectorLayout
from psyche_p2p.ids import PeerId, Tier
from psyche_p2p.optim.aggregation import TOKEN_TENSORS, Contribution
from psyche_p2p.optim.muon import MATRIX_SIZE
from psyche_p2p.wire.messages import MAX_DISTRUSTED

MAX_UPHILL = 3.0
"""The limit on -z. It takes ten rounds or more, since one batch's gradient is mostly noise."""
MAX_DRIFT = 2.0
"""In Muon steps. Honest signs add up to such steps, so no batch size takes them much beyond 1."""
DECAY = 0.95
"""d: the weight that a round's evidence keeps in the next."""
FIRST_ROUNDS, MOST_ROUNDS = 16, 256
"""Rounds that a report outlasts its cause; doubled each time, against on-off attacks.

A failed audit gets the maximum at once: the next audit may be far off.
"""
_SAMPLED = 1 << 18  # parameters, at most
_FAINT = 0.01  # scale of the initial direction, relative to what updates add

Gains = NDArray[np.int64]
"""x for each shard's hidden matrices and token tensors, so that none can cover another."""


@dataclass(frozen=True, slots=True)
class GradientSignSample:
    """The descent direction on every `stride`-th parameter, from a secret offset."""

    first: int
    stride: int
    downhill_2n: NDArray[np.int8]
    """For each of the `Gains`: 1 for up, -1 for down, 0 where a parameter does not count."""

    @staticmethod
    def of(
        gradients: Mapping[str, Tensor], layout: VectorLayout, rng: np.random.Generator
    ) -> GradientSignSample:
        """Sample the gradients of matrices. In norms, honest signs often point uphill for long."""
        stride = -(-layout.size // _SAMPLED) | 1  # odd, or it would stay in a few columns
        first = int(rng.integers(stride))
        count = len(range(first, layout.size, stride))
        sample_2n = next(iter(gradients.values())).new_zeros(2, count)
        for name, gradient in gradients.items():
            if gradient.ndim > 1:
                start, sample_n = layout.parts[name].start, sample_2n[int(name in TOKEN_TENSORS)]
                values = gradient.reshape(-1)[(first - start) % stride :: stride]
                sample_n[len(range(first, start, stride)) :][: len(values)].copy_(values)
        return GradientSignSample(first, stride, -sample_2n.sign().to(torch.int8).cpu().numpy())

    def hide(self, place: int, own: SignUpdate) -> None:
        """Drop the coordinates that `own`, which starts at `place`, has made public."""
        beyond = own.positions + (place - self.first)
        sampled = beyond // self.stride
        self.downhill_2n[:, sampled[sampled * self.stride == beyond]] = 0

    def count_gains(self, place: int, signs_n: NDArray[np.int8]) -> Gains:
        """Count the sampled signs, starting at `place`, that point downhill, minus those uphill."""
        sample = signs_n[(self.first - place) % self.stride :: self.stride]
        before = len(range(self.first, place, self.stride))
        products_2n = self.downhill_2n[:, before : before + len(sample)] * sample
        return np.asarray(products_2n.sum(1, np.int64))


class Drift:
    """Tracker of one peer's drift along the top singular direction of one matrix.

    Honest signs add up to Muon steps, which have a flat spectrum; an excess in one round is taken
    back in the next. The singular vectors u and v follow one step of power iteration a round (E.
    Oja, 1982). The drift is the EMA of u^T S v, with u and v from before the round's signs S, so
    that noise averages out.
    """

    def __init__(self, rows: int, columns: int, rng: np.random.Generator) -> None:
        self._left_r = np.zeros(rows, np.float32)
        self._right_c = _FAINT * rng.standard_normal(columns, np.float32)
        self._pull = 0.0
        self.idle_rounds = 0

    def follow(self, signs_rc: Tensor) -> float:
        """Add a round; return the RMS, in signs, of a Muon step with the same drift."""
        self.idle_rounds = 0
        pulled_r = signs_rc.mv(torch.from_numpy(_normalize(self._right_c))).numpy()
        self._pull += (1 - DECAY) * (float(pulled_r @ _normalize(self._left_r)) - self._pull)
        self._left_r = DECAY * self._left_r + pulled_r
        pulled_c = signs_rc.T.mv(torch.from_numpy(_normalize(self._left_r))).numpy()
        self._right_c = DECAY * self._right_c + pulled_c
        return self._pull / math.sqrt(max(signs_rc.shape))


def _normalize(vector: NDArray[np.float32]) -> NDArray[np.float32]:
    return vector / (math.sqrt(vector @ vector) or 1)


@dataclass(slots=True)
class RoundObservation:
    """The `UpdateObserver` of a round that this peer trained in."""

    gradient_sample: GradientSignSample
    can_judge: Callable[[Contribution[SignSource]], bool]
    """The test for a model no wider than ours: the local gradient says nothing about others."""
    rng: np.random.Generator
    trackers: defaultdict[PeerId, dict[tuple[Tier, int], Drift]]
    """Shared with `Reputation`; they outlast the round."""
    watched: Mapping[PeerId, Contribution[SignSource]]
    """The one update by which each member is judged in this round."""
    shard_count: int = 1
    shard: int = 0
    """The shard that is being observed; copies for other shards share the results."""
    gains: dict[PeerId, Gains] = field(default_factory=dict)
    drifts: dict[PeerId, float] = field(default_factory=dict)
    """Each peer's largest drift over all matrices."""

    def observe_signs(
        self, contribution: Contribution[SignSource], place: int, signs_n: NDArray[np.int8]
    ) -> None:
        if contribution.peer is None or self.watched[contribution.peer] is not contribution:
            return
        gains = self.gains.setdefault(contribution.peer, np.zeros(2 * self.shard_count, np.int64))
        if self.can_judge(contribution):
            gains.reshape(-1, 2)[self.shard] += self.gradient_sample.count_gains(place, signs_n)

    def observe_matrix(
        self, contribution: Contribution[SignSource], place: int, signs_rc: NDArray[np.floating]
    ) -> None:
        if contribution.peer is None or self.watched[contribution.peer] is not contribution:
            return
        matrices, key = self.trackers[contribution.peer], (contribution.tier, place)
        if key not in matrices:
            matrices[key] = Drift(signs_rc.shape[0], signs_rc.shape[1], self.rng)
        drift = matrices[key].follow(torch.as_tensor(signs_rc))
        self.drifts[contribution.peer] = max(self.drifts.get(contribution.peer, 0.0), drift)


@dataclass(slots=True)
class _Record:
    sums: NDArray[np.float64] = field(default_factory=lambda: np.zeros(2))
    squares: NDArray[np.float64] = field(default_factory=lambda: np.zeros(2))
    """The two sums in z."""
    seen_round: int = 0
    until_round: int = 0
    """The peer is reported before this round."""
    rounds: int = 0
    """Duration of the last report."""
    failed_until_round: int = 0
    """A failed audit is remembered before this round."""

    def add(self, gains: Gains) -> float:
        """Add a round, and return -z for the worst of the gains that it has evidence on."""
        if len(gains) != len(self.sums):
            self.sums, self.squares = np.zeros((2, len(gains)))
        judged = gains != 0
        self.sums = DECAY**judged * self.sums + gains
        self.squares = DECAY ** (2 * judged) * self.squares + np.square(gains)
        return float(np.max(-self.sums[judged] / np.sqrt(self.squares[judged]), initial=0))

    def distrust(self, index: int) -> None:
        if index >= self.until_round:
            self.rounds = min(2 * self.rounds or FIRST_ROUNDS, MOST_ROUNDS)
        self.until_round = index + self.rounds


class Reputation:
    """Evidence against other peers. One thread may add rounds while another adds audits."""

    def __init__(self, rng: np.random.Generator) -> None:
        self._rng = rng
        self._records: dict[PeerId, _Record] = {}
        self._trackers = defaultdict[PeerId, dict[tuple[Tier, int], Drift]](dict)
        self._failed_audits: deque[PeerId] = deque(maxlen=MAX_DISTRUSTED)
        self.peers: tuple[PeerId, ...] = ()
        """The reported peers. Contributors come first, or discarded keys could fill the header."""

    def watch(
        self,
        gradient_sample: GradientSignSample,
        can_judge: Callable[[Contribution[SignSource]], bool],
        contributions: Sequence[Contribution[SignSource]],
        shard_count: int = 1,
    ) -> RoundObservation:
        """Create the observer for a round whose first gradient gave `gradient_sample`.

        Of a member with several machines it watches one update, drawn in secret by weight, so that
        the moving averages take one step a round and light machines cannot cover a heavy one.
        """
        watched, samples = dict[PeerId, Contribution[SignSource]](), Counter[PeerId]()
        for update in contributions:
            if update.peer is not None:
                samples[update.peer] += update.weight
                if self._rng.integers(samples[update.peer]) < update.weight:
                    watched[update.peer] = update
        return RoundObservation(
            gradient_sample, can_judge, self._rng, self._trackers, watched, shard_count
        )

    def on_failed_audit(self, peer: PeerId) -> None:
        """Record that re-executing the peer's training gave a different update."""
        self._failed_audits.append(peer)

    def on_round(
        self,
        index: int,
        gains: Mapping[PeerId, Gains],
        drifts: Mapping[PeerId, float],
        trusted: Collection[PeerId | None],
        signs_a_rate: float,
    ) -> None:
        """Add a `RoundObservation`'s results, and update `peers`.

        Args:
            trusted: The round's trusted members. If most of them failed its audits, it is probably
                this machine that computes differently, and the audits are ignored.
            signs_a_rate: The signs that it takes to move a parameter by the learning rate in each
                of the round's local steps.
        """
        limit = MAX_DRIFT * MATRIX_SIZE * signs_a_rate
        for peer, own in gains.items():
            record = self._touch(peer, index)
            if record.add(own) > MAX_UPHILL or drifts.get(peer, 0) > limit:
                record.distrust(index)
        while self._failed_audits:
            record = self._touch(self._failed_audits.popleft(), index)
            record.failed_until_round = index + MOST_ROUNDS
        records = {k: v for k, v in self._records.items() if index < v.seen_round + MOST_ROUNDS}
        self._drop_idle_trackers()
        failed = {peer for peer, record in records.items() if index < record.failed_until_round}
        if 2 * len(failed.intersection(trusted)) > len(trusted):
            failed.clear()
        named = (k for k, v in records.items() if k in failed or index < v.until_round)
        ranked = sorted(named, key=lambda peer: (peer not in trusted, peer not in gains))
        self._records, self.peers = records, tuple(ranked[:MAX_DISTRUSTED])

    def _drop_idle_trackers(self) -> None:
        for peer, matrices in list(self._trackers.items()):
            for key, tracker in list(matrices.items()):
                tracker.idle_rounds += 1
                if tracker.idle_rounds > FIRST_ROUNDS:
                    del matrices[key]
            if not matrices:
                del self._trackers[peer]

    def _touch(self, peer: PeerId, index: int) -> _Record:
        record = self._records.setdefault(peer, _Record())
        record.seen_round = index
        return record
