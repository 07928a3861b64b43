"""Whom this peer distrusts, for what it has seen itself. Nobody has to agree on anything here.

The public rules compare the votes of one round, and a liar that has seen the others' can pass them
all. So each trainer names in its updates whom it distrusts, and enough reports exclude an update
(`counting.py`). It has four reasons:

- Votes lead uphill by a gradient that it has not published (as the server has one in C. Xie et al.,
  "Zeno", arXiv 1805.10032).
- Votes drift: round after round they pull a matrix one way, faster than Muon steps would.
- Votes keep a habit: for many windows they move the same parameters the same way.
- It has done a peer's work again, and that was other work.
"""

from __future__ import annotations

import math
import random
from collections import defaultdict, deque
from collections.abc import Collection, Container, Mapping
from dataclasses import dataclass, field
from statistics import median_low

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from psyche_p2p.codec import SignSource, SignUpdate, VectorLayout
from psyche_p2p.ids import PeerId, Tier
from psyche_p2p.optim.aggregation import TOKEN_TENSORS, Contribution
from psyche_p2p.optim.muon import MATRIX_SIZE, ROW_SIZE
from psyche_p2p.wire.messages import MAX_DISTRUSTED

MIN_DOWNHILL = 0.495
"""The share of a peer's recent votes that has to lead downhill (docs/experiments.md)."""
FREE_DRIFT, MAX_DRIFT = 1.25, 2
"""How fast votes may drift in any case, in Muon steps; and how many times as fast as is usual."""
FREE_HABIT, MAX_HABIT = 0.5, 2
"""The same for the mean of a peer's votes over many rounds, which honest work keeps near 0.3."""
FIRST_ROUNDS, MOST_ROUNDS = 16, 256
"""How long distrust outlasts its cause: twice as long each time, or a liar would take turns.

After other work it is the longest at once: the next audit may be far off."""
_SAMPLED = 1 << 18  # parameters, at most
_DECAY = 0.9  # of the evidence, a round
_WATCHED = 1 << 16  # parameters, for habits
_HABIT_DECAY = 0.97  # over two windows, since momentum makes habits within one
_MATRICES = "matrices"
_FAINT = 0.01  # a first direction, beside what votes add to it
_CHANCE = 0.7
"""Of n recent votes, so many times the root of n may lead uphill by chance: two deviations."""


@dataclass(frozen=True, slots=True)
class GradientSignSample:
    """Which way is downhill for every so many parameters; others do not know for which."""

    first: int
    stride: int
    downhill: NDArray[np.int8]
    """1 for up, -1 for down, 0 where nobody is judged."""

    @staticmethod
    def of(gradients: Mapping[str, Tensor], layout: VectorLayout) -> GradientSignSample:
        """A sample of these gradients; some tensors may have none.

        Only of matrices inside the model. In norms, and in the rows of tokens that do not occur,
        honest votes are all right or all wrong at once: liars would hide behind these.
        """
        stride = -(-layout.size // _SAMPLED) | 1  # odd, or it would stay in a few columns
        first = random.randrange(stride)
        sample = next(iter(gradients.values())).new_zeros(len(range(first, layout.size, stride)))
        for name, gradient in gradients.items():
            if gradient.ndim < 2 or name in TOKEN_TENSORS:
                continue
            start = layout.parts[name].start
            values = gradient.reshape(-1)[(first - start) % stride :: stride]
            sample[len(range(first, start, stride)) :][: len(values)].copy_(values)
        return GradientSignSample(first, stride, -sample.sign().to(torch.int8).cpu().numpy())

    def hide(self, place: int, own: SignUpdate) -> None:
        """Judge nobody where we have said ourselves which way we want to go, from a place on."""
        beyond = own.positions + (place - self.first)
        sampled = beyond // self.stride
        self.downhill[sampled[sampled * self.stride == beyond]] = 0

    def count(self, place: int, said_n: NDArray[np.int8]) -> tuple[int, int]:
        """How many of the votes from a place on are seen to lead downhill, and how many uphill."""
        sample = said_n[(self.first - place) % self.stride :: self.stride]
        before = len(range(self.first, place, self.stride))
        products = self.downhill[before : before + len(sample)] * sample
        return int(np.count_nonzero(products > 0)), int(np.count_nonzero(products < 0))


class Drift:
    """How fast one peer's votes keep pulling a matrix in one direction, in two vectors of memory.

    Honest votes add up to their peer's Muon steps, which go no further in one direction than in any
    other; what looks like more in one round is taken back in the next. The direction is followed by
    a power method that takes one step a round (E. Oja, 1982), and each round is measured along what
    the earlier ones gave: so noise adds nothing.
    """

    def __init__(self, rows: int, columns: int) -> None:
        unknown = np.random.default_rng(random.getrandbits(63))  # to liars
        self._left_r = np.zeros(rows, np.float32)
        self._right_c = _FAINT * unknown.standard_normal(columns, np.float32)
        self._pull = 0.0

    def follow(self, signs_rc: Tensor) -> float:
        """Take in a round; the root mean square of a Muon step that pulls as hard, in votes."""
        pulled_r = signs_rc.mv(torch.from_numpy(_normalize(self._right_c))).numpy()
        self._pull += (1 - _DECAY) * (float(pulled_r @ _normalize(self._left_r)) - self._pull)
        self._left_r = _DECAY * self._left_r + pulled_r
        pulled_c = signs_rc.T.mv(torch.from_numpy(_normalize(self._left_r))).numpy()
        self._right_c = _DECAY * self._right_c + pulled_c
        return self._pull / math.sqrt(max(signs_rc.shape))


def _normalize(vector: NDArray[np.float32]) -> NDArray[np.float32]:
    return vector / (math.sqrt(vector @ vector) or 1)


class BiasSketch:
    """Parameters drawn once and in secret, on which the mean of every peer's votes is kept.

    An honest peer's gradient changes as the model learns, so that its votes average out. A push has
    to stay the same to get anywhere, however faint it is and whatever true votes go with it.
    """

    def __init__(self, layout: VectorLayout) -> None:
        unknown = np.random.default_rng(random.getrandbits(63))  # to liars
        self._places = np.sort(unknown.integers(layout.size, size=_WATCHED))
        kinds: dict[str, NDArray[np.bool_]] = {}
        for name, part in layout.parts.items():
            if len(layout.shapes[name]) > 1:
                kind = name if name in TOKEN_TENSORS else _MATRICES
                kinds.setdefault(kind, np.zeros(_WATCHED, np.bool_))[self._find(part)] = True
        self._kinds = {kind: np.flatnonzero(one) for kind, one in kinds.items() if one.any()}

    def follow(self, means: NDArray[np.float32], place: int, said_n: NDArray[np.int8]) -> None:
        """Take a round's votes from a place on into a peer's means."""
        here = self._find(slice(place, place + len(said_n)))
        means[here] += (1 - _HABIT_DECAY) * (said_n[self._places[here] - place] - means[here])

    def measure(self, means: NDArray[np.float32]) -> dict[str, float]:
        """Their root mean square in embedding, head and all other matrices, in votes."""
        return {kind: math.sqrt(np.square(means[one]).mean()) for kind, one in self._kinds.items()}

    def _find(self, part: slice) -> slice:
        return slice(*np.searchsorted(self._places, (part.start, part.stop)))


@dataclass(slots=True)
class _Trace:
    """What is kept of one peer's votes from round to round."""

    drifts: dict[tuple[Tier, int], Drift] = field(default_factory=dict)
    means: NDArray[np.float32] = field(default_factory=lambda: np.zeros(_WATCHED, np.float32))


@dataclass(slots=True)
class RoundObservation:
    """What a trainer sees of the votes of a round that it trained in."""

    slope: GradientSignSample
    tier: Tier
    watchlist: BiasSketch
    traces: defaultdict[PeerId, _Trace]
    """These outlast the round."""
    ways: dict[PeerId, tuple[int, int]] = field(default_factory=dict)
    """How many of each peer's votes lead downhill, and how many uphill."""
    drifts: dict[PeerId, float] = field(default_factory=dict)
    """That of each peer's fastest matrix."""

    def observe_signs(
        self, whose: Contribution[SignSource], place: int, said_n: NDArray[np.int8]
    ) -> None:
        # what is good for a larger model than ours we cannot tell
        if whose.peer is not None and whose.tier >= self.tier:
            downhill, uphill = self.slope.count(place, said_n)
            known = self.ways.get(whose.peer, (0, 0))
            self.ways[whose.peer] = known[0] + downhill, known[1] + uphill
            self.watchlist.follow(self.traces[whose.peer].means, place, said_n)

    def observe_matrix(self, whose: Contribution[SignSource], place: int, signs_rc: Tensor) -> None:
        if whose.peer is None:
            return
        matrices, key = self.traces[whose.peer].drifts, (whose.tier, place)
        if key not in matrices:
            matrices[key] = Drift(*signs_rc.shape)
        drift = matrices[key].follow(signs_rc)
        self.drifts[whose.peer] = max(self.drifts.get(whose.peer, 0.0), drift)


@dataclass(slots=True)
class _Record:
    votes: float = 0.0
    """How many of its votes were seen, the older the less."""
    surplus: float = 0.0
    """How many more of them led downhill than had to."""
    seen_round: int = 0
    until_round: int = 0
    """Before which it is distrusted."""
    rounds: int = 0
    """For how long it was the last time."""
    failed_until_round: int = 0
    """Before which it is remembered to have done other work."""

    def distrust(self, index: int) -> None:
        if index >= self.until_round:
            self.rounds = min(2 * self.rounds or FIRST_ROUNDS, MOST_ROUNDS)
        self.until_round = index + self.rounds


class Reputation:
    """Remembers what others' votes did; one thread may tell it of rounds, another of audits."""

    def __init__(self, layout: VectorLayout, sign_step_scale: float) -> None:
        self._sign_step_scale = sign_step_scale
        self._watchlist = BiasSketch(layout)
        self._records: dict[PeerId, _Record] = {}
        self._traces = defaultdict[PeerId, _Trace](_Trace)
        self._caught: deque[PeerId] = deque(maxlen=MAX_DISTRUSTED)
        self.peers: tuple[PeerId, ...] = ()
        """Whom we distrust now, the worst first."""

    def watch(self, slope: GradientSignSample, tier: Tier) -> RoundObservation:
        """What to show a round's votes to, which began on this slope."""
        return RoundObservation(slope, tier, self._watchlist, self._traces)

    def on_other_work(self, peer: PeerId) -> None:
        """We have done this peer's work again, and it gave other votes."""
        self._caught.append(peer)

    def on_round(
        self,
        index: int,
        ways: Mapping[PeerId, tuple[int, int]],
        drifts: Mapping[PeerId, float],
        untrusted: Container[PeerId | None] = (),
    ) -> None:
        """Take in what a `RoundObservation` has found. `untrusted` peers are judged, but set no norm."""
        for peer, (downhill, uphill) in ways.items():
            if downhill + uphill:
                self._note_ways(self._note_seen(peer, index), downhill, uphill)
        for peer in (*ways, *drifts):
            self._note_seen(peer, index)
        drifting = _find_outliers(
            drifts, FREE_DRIFT * MATRIX_SIZE / self._sign_step_scale, MAX_DRIFT, untrusted
        )
        for peer in drifting | self._find_habitual(ways, untrusted):
            self._note_seen(peer, index).distrust(index)
        while self._caught:
            self._note_seen(self._caught.popleft(), index).failed_until_round = index + MOST_ROUNDS
        records = {k: v for k, v in self._records.items() if index < v.seen_round + MOST_ROUNDS}
        recent = {k for k, v in records.items() if index < v.seen_round + FIRST_ROUNDS}
        for peer in self._traces.keys() - recent:
            del self._traces[peer]
        self._records = records
        self.peers = self._choose_names(index, drifts, untrusted)

    def _find_habitual(
        self, judged: Collection[PeerId], untrusted: Container[PeerId | None]
    ) -> set[PeerId]:
        habits = defaultdict[str, dict[PeerId, float]](dict)
        for peer in judged:
            for kind, size in self._watchlist.measure(self._traces[peer].means).items():
                step = (MATRIX_SIZE if kind == _MATRICES else ROW_SIZE) / self._sign_step_scale
                habits[kind][peer] = size / step
        return set().union(
            *(_find_outliers(one, FREE_HABIT, MAX_HABIT, untrusted) for one in habits.values())
        )

    def _choose_names(
        self, index: int, speakers: Collection[PeerId], untrusted: Container[PeerId | None]
    ) -> tuple[PeerId, ...]:
        """If most seem to do other work, it is rather our machine that computes otherwise.

        This round's contributors come first, or discarded Sybil keys could fill the header.
        """
        trusted = {peer for peer in speakers if peer not in untrusted}
        records = self._records
        failed = {peer for peer, one in records.items() if index < one.failed_until_round}
        if 2 * len(failed.intersection(trusted)) > len(trusted):
            failed.clear()
        named = (k for k, v in records.items() if k in failed or index < v.until_round)
        worst = sorted(named, key=lambda peer: (peer not in speakers, records[peer].surplus))
        return tuple(worst[:MAX_DISTRUSTED])

    def _note_seen(self, peer: PeerId, index: int) -> _Record:
        record = self._records.setdefault(peer, _Record())
        record.seen_round = index
        return record

    @staticmethod
    def _note_ways(record: _Record, downhill: int, uphill: int) -> None:
        record.surplus = _DECAY * record.surplus + downhill - MIN_DOWNHILL * (downhill + uphill)
        record.votes = _DECAY * record.votes + downhill + uphill
        if record.surplus < -_CHANCE * record.votes**0.5:
            record.distrust(record.seen_round)


def _find_outliers(
    found: Mapping[PeerId, float], free: float, times: float, untrusted: Container[PeerId | None]
) -> set[PeerId]:
    """Return the peers whose figure is above `free`, and above `times` the trusted median."""
    usual = [figure for peer, figure in found.items() if peer not in untrusted]
    limit = max(free, times * median_low(usual)) if usual else free
    return {peer for peer, one in found.items() if one > limit}
