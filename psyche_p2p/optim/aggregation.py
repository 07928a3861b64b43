"""Aggregate a round's sign updates: the one place where all peers must compute the same bits.

With signs s_p in {-1, 0, +1} from n included updates, of which t trusted ones hold a parameter:

    w += step_size / sqrt(t * n) * sum_p s_p

The integer sum is independent of order. One multiplication and one addition follow, each correctly
rounded by numpy. They must not be fused: an FMA rounds once, not twice.

Pairwise outlier filters and reports exclude updates. They depend only on the round's accepted
updates, so all peers exclude the same ones. Without them one Byzantine peer in three can destroy
the model with well-formed updates, or control the rows of tokens that no other peer trains on.

An untrusted contributor may be a Sybil identity. Its update is subject to the filters, has no
influence on them, and is aggregated only while untrusted updates are fewer than a third.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from fractions import Fraction
from itertools import compress
from typing import Generic, Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from psyche_p2p.codec import (
    SignSource,
    SignsT_co,
    Stripe,
    VectorLayout,
    count_common,
    pack_signs,
    read_together,
    take_corner,
)
from psyche_p2p.config import ModelConfig
from psyche_p2p.ids import PeerId, Tier
from psyche_p2p.model.spec.schema import parameter_shapes
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.optim.spectral_norm import find_strips

MIN_CONTRIBUTORS = 3
"""Trusted contributors that the filters need: two cannot tell which of them is Byzantine."""
MAX_DENSITY_RATIO = Fraction(3, 2)
"""Largest allowed ratio of one update's sign count to another's."""
DENSITY_MARGIN = Fraction(1, 64)
"""Signs allowed beyond that ratio, as a fraction of the parameters.

Just after an optimizer reset honest updates are very sparse, and densest with large batches.
"""
MIN_AGREEMENT = Fraction(49, 100)
"""Minimum fraction of equal signs on the parameters that two updates share.

Late in a run honest peers agree hardly more than half the time. A poisoning update agrees less,
since the honest peers push back.
"""
MIN_OVERLAP = Fraction(3, 4)
"""Minimum number of parameters that two updates share, relative to chance.

Honest updates overlap more than by chance, but barely so with several local steps a round.
"""
MIN_COMMON = 2000
"""Shared signs below which pairs are not compared: they may be a few tokens' embeddings."""
MAX_SPECTRAL_RATIO, SPECTRAL_MARGIN = 2, Fraction(1, 32)
"""Allowed ratio of two updates' `Strip.measure_spectral_norm`, and the margin beyond it."""
TOKEN_TENSORS = ("model.embed_tokens.weight", "lm_head.weight")
MIN_ROW_CONTRIBUTORS = 2
"""Trusted peers that must update a token's row of `TOKEN_TENSORS` for it to move."""
VECTOR_UNIT = 0.5
"""Step size of norms and biases, relative to the round's.

They are so few that an attacker can update all of them in every round. At the full step size that
outweighs two honest peers, and the norms go to 0.
"""
MAX_CACHED_SUMS = 1 << 28
"""Largest model whose sums (a byte a parameter) are cached; beyond it updates are read twice."""
_AT_ONCE = 1 << 18  # parameters; stays in a core's cache
_ON_GPU = 1 << 26  # keeps temporaries small beside a large model


@dataclass(frozen=True, slots=True)
class Contribution(Generic[SignsT_co]):
    """One peer's sign update for one round, on the parameter vector of its tier."""

    tier: Tier
    signs: SignsT_co
    peer: PeerId | None = None
    distrusted: tuple[PeerId, ...] = ()
    """The peers that this peer reports as harmful (`reputation.py`)."""
    is_trusted: bool = True


@dataclass(frozen=True, slots=True)
class Aggregate:
    """The result of aggregating a round's sign updates."""

    included: tuple[bool, ...]
    """For each contribution, False if it is excluded."""
    tiers: tuple[Tier, ...]
    """The tiers of the included, trusted contributions."""
    sums: Iterable[tuple[Stripe, NDArray[np.signedinteger]]]
    """The sum of included signs for each local parameter, by stripe; iterate only once."""


class UpdateObserver(Protocol):
    """A hook that sees updates as they are decoded and cannot influence the aggregate."""

    def observe_signs(
        self, contribution: Contribution[SignSource], place: int, signs_n: NDArray[np.int8]
    ) -> None:
        """Observe signs on the part of the local vector that starts at `place`."""

    def observe_matrix(
        self, contribution: Contribution[SignSource], place: int, signs_rc: Tensor
    ) -> None:
        """Observe a strip of a hidden matrix that starts at `place` in the contributor's vector."""


class SignAggregator:
    """Aggregator of sign updates for one tier, working stripe by stripe in host memory.

    The agreed weights thus never depend on the GPU that a peer trains on.
    """

    def __init__(self, model: ModelConfig, tier: Tier) -> None:
        self._layouts = [
            VectorLayout.of(parameter_shapes(model, Tier(level)))
            for level in range(model.max_tier + 1)
        ]
        self._tier = tier

    @property
    def layout(self) -> VectorLayout:
        """The layout of the local parameter vector."""
        return self._layouts[self._tier]

    def aggregate(
        self,
        contributions: Sequence[Contribution[SignSource]],
        observer: UpdateObserver | None = None,
        *,
        fault_bound: int = 0,
    ) -> Aggregate:
        """Filter and sum a round's updates, in one pass if none is excluded and the sums fit.

        `fault_bound` is the round's f: that many contributors can exclude no update by themselves.
        """
        evidence = _Evidence(contributions, self._layouts, self._tier, observer)
        has_room, kept = self.layout.size <= MAX_CACHED_SUMS, []
        for stripe, signs_pn in self._read(contributions):
            evidence.observe(stripe, signs_pn)
            if has_room:
                kept.append((stripe, self._sum_stripe(stripe, signs_pn, contributions)))
        included = _cap_untrusted(contributions, evidence.find_included(fault_bound))
        chosen = list(compress(contributions, included))
        recomputed = (
            (stripe, self._sum_stripe(stripe, signs_pn, chosen))
            for stripe, signs_pn in self._read(chosen)
        )
        tiers = tuple(update.tier for update in chosen if update.is_trusted)
        return Aggregate(included, tiers, kept if has_room and all(included) else recomputed)

    def apply(self, vector: Tensor, aggregate: Aggregate, step_size: float) -> None:
        """Add the summed signs, scaled by `compute_step`, to `vector` in place."""
        moved, tiers = (
            vector.numpy(),
            {self._tier, *(max(held, self._tier) for held in aggregate.tiers)},
        )
        steps = {tier: compute_step(step_size, tier, aggregate) for tier in sorted(tiers)}
        for stripe, sums_n in aggregate.sums:
            layout = stripe.layouts[self._tier]
            sums, moves_n = layout.split(sums_n), np.empty(layout.size, np.float32)
            for name, moves in layout.split(moves_n).items():
                # each smaller tier has a corner of the one before, which more peers hold
                shapes = {stripe.layouts[tier].shapes[name]: step for tier, step in steps.items()}
                for shape, step in shapes.items():
                    own = np.float32(step * VECTOR_UNIT if len(shape) < 2 else step)
                    np.multiply(take_corner(sums[name], shape), own, out=take_corner(moves, shape))
            moved[stripe.parts[self._tier]] += moves_n

    def _read(
        self, contributions: Sequence[Contribution[SignSource]]
    ) -> Iterator[tuple[Stripe, NDArray[np.int8]]]:
        """Decode in the full model's stripes, whatever the tiers: spectral norms depend on them."""
        sources = [(update.tier, update.signs) for update in contributions]
        tiers = {UNIVERSAL, self._tier, *(tier for tier, _ in sources)}
        return read_together({tier: self._layouts[tier] for tier in tiers}, sources)

    def _sum_stripe(
        self,
        stripe: Stripe,
        signs_pn: NDArray[np.int8],
        contributions: Sequence[Contribution[SignSource]],
    ) -> NDArray[np.signedinteger]:
        """Sum a stripe's signs, zeroing token rows that fewer than two trusted peers update.

        Honest peers have no gradient for the embedding of a token that is not in their data. An
        attacker would control that row alone, round after round, until the token triggers any
        output it wants.
        """
        layout, peers = stripe.largest, len(signs_pn)
        sums_n = signs_pn.sum(0, np.int8 if peers <= np.iinfo(np.int8).max else np.int16)
        trusted_p = np.array([update.is_trusted for update in contributions], np.bool_)
        for name in (
            layout.shapes.keys() & TOKEN_TENSORS if trusted_p.sum() >= MIN_CONTRIBUTORS else ()
        ):
            part, tokens = layout.parts[name], layout.shapes[name][0]
            contributors_t = (
                signs_pn[:, part].reshape(peers, tokens, -1).any(2).sum(0, where=trusted_p[:, None])
            )
            sums_n[part].reshape(tokens, -1)[contributors_t < MIN_ROW_CONTRIBUTORS] = 0
        return stripe.narrow(sums_n, self._tier)


class _Evidence:
    """The statistics that the outlier filters need, accumulated stripe by stripe."""

    def __init__(
        self,
        contributions: Sequence[Contribution[SignSource]],
        layouts: Sequence[VectorLayout],
        tier: Tier,
        observer: UpdateObserver | None,
    ) -> None:
        peers = len(contributions)
        self._contributions = contributions
        self._layouts = layouts
        self._tier = tier
        self._observer = observer
        self._counts = np.zeros((peers, len(layouts)), np.int64)
        """Sign counts by peer and tier, for the peer's own tier and smaller ones."""
        self._common = np.zeros((peers, peers, 2), np.int64)
        """For a peer and a later one: the parameters that both update, and the equal signs."""
        self._spectral_norms = [Fraction(0)] * peers

    def observe(self, stripe: Stripe, signs_pn: NDArray[np.int8]) -> None:
        if len(signs_pn) < MIN_CONTRIBUTORS:
            return
        packed_p2w = pack_signs(signs_pn)
        for peer, signs_n in enumerate(signs_pn):
            self._common[peer, peer + 1 :] += count_common(packed_p2w[peer], packed_p2w[peer + 1 :])
            self._observe_peer(peer, stripe, signs_n)

    def find_included(self, fault_bound: int) -> tuple[bool, ...]:
        """Return, for each update, whether it passes the trusted contributors' checks."""
        peers = range(len(self._contributions))
        trusted = [peer for peer in peers if self._contributions[peer].is_trusted]
        if len(trusted) < MIN_CONTRIBUTORS:
            return (True,) * len(peers)
        return tuple(not self._is_excluded(peer, trusted, fault_bound) for peer in peers)

    def _is_excluded(self, peer: int, trusted: Sequence[int], fault_bound: int) -> bool:
        """Check an update against the objections and reports of the other trusted contributors.

        Either takes a majority of them, and more than f. Honest trainers report each other by
        mistake now and then, so reports take f + 2 wherever that many contributors could report.
        """
        judges = [judge for judge in trusted if judge != peer]
        suspect = self._contributions[peer].peer
        objections = sum(self._objects(judge, peer) for judge in judges)
        reports = sum(suspect in self._contributions[judge].distrusted for judge in judges)
        needed = max(len(judges) // 2, fault_bound) + 1
        return objections >= needed or reports >= max(needed, min(fault_bound + 2, len(judges)))

    def _observe_peer(self, peer: int, stripe: Stripe, signs_n: NDArray[np.int8]) -> None:
        contribution, observer = self._contributions[peer], self._observer
        held = {tier: stripe.narrow(signs_n, tier) for tier in stripe.layouts}
        for tier, held_n in held.items():
            self._counts[peer, tier] += np.count_nonzero(held_n) if tier >= contribution.tier else 0
        if observer is not None:
            observer.observe_signs(contribution, stripe.parts[self._tier].start, held[self._tier])
        layout, start = stripe.layouts[contribution.tier], stripe.parts[contribution.tier].start
        for name, strip in find_strips(layout.split(held[contribution.tier])):
            self._spectral_norms[peer] = max(
                self._spectral_norms[peer], strip.measure_spectral_norm()
            )
            if observer is not None:
                observer.observe_matrix(
                    contribution, start + layout.parts[name].start, strip.signs_rc
                )

    def _objects(self, other: int, peer: int) -> bool:
        """Return whether `peer`'s update is an outlier relative to `other`'s.

        On the parameters that both hold it may be too dense, disagree too often, or overlap too
        little; or it may have a much higher spectral norm.
        """
        shared = max(self._contributions[index].tier for index in (peer, other))
        own, others = (int(self._counts[index, shared]) for index in (peer, other))
        both, alike = self._common[min(peer, other), max(peer, other)].tolist()
        size, norms = self._layouts[shared].size, self._spectral_norms
        low_agreement = both >= MIN_COMMON and alike < MIN_AGREEMENT * both
        by_chance = Fraction(own * others, size)
        low_overlap = by_chance >= MIN_COMMON and both < MIN_OVERLAP * by_chance
        too_dense = own > MAX_DENSITY_RATIO * others + DENSITY_MARGIN * size
        high_spectral_norm = norms[peer] > MAX_SPECTRAL_RATIO * norms[other] + SPECTRAL_MARGIN
        return bool(too_dense or low_agreement or low_overlap or high_spectral_norm)


def _cap_untrusted(
    contributions: Sequence[Contribution[SignSource]], passed: Sequence[bool]
) -> tuple[bool, ...]:
    """Keep the first untrusted updates that stay below a third of every parameter's holders.

    The coordinator's slots alone do not ensure that: trusted updates may be missing or excluded.
    """
    trusted = [update.tier for update in compress(contributions, passed) if update.is_trusted]
    kept: list[Tier] = []
    included = list(passed)
    for index, update in enumerate(contributions):
        if included[index] and not update.is_trusted:
            tiers = [*kept, update.tier]
            included[index] = all(
                2 * _count_holders(tier, tiers) < _count_holders(tier, trusted) for tier in tiers
            )
            kept = tiers if included[index] else kept
    return tuple(included)


def _count_holders(tier: Tier, tiers: Sequence[Tier]) -> int:
    return sum(held <= tier for held in tiers)


def compute_step(step_size: float, tier: Tier, aggregate: Aggregate) -> float:
    """Return the step per sign for parameters that `tier` holds and no smaller tier does.

    The step is step_size / sqrt(t * n), for t trusted holders and n included updates. The mean of
    few updates is noisier, so parameters with few holders move less and all get the same noise.

    Untrusted updates thus leave the noise of the step as it is, and a useless one shrinks the step
    by sqrt(t / n) instead of t / n.
    """
    return step_size / math.sqrt(
        _count_holders(tier, aggregate.tiers) * sum(aggregate.included) or 1
    )


def cut(size: int, device: torch.device) -> Iterator[slice]:
    """Yield slices of a vector, on the CPU small enough to stay in cache across operations."""
    at_once = _AT_ONCE if device.type == "cpu" else _ON_GPU
    for begin in range(0, size, at_once):
        yield slice(begin, min(begin + at_once, size))
