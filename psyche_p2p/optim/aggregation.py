"""Aggregate a round's sign updates: the one place where all peers must compute the same bits.

With signs s_p in {-1, 0, +1} and weights b_p, the samples behind each update:

    w += gain * step_size / sqrt(T * W) * sum_p b_p * s_p

W is the weight of the included updates and of the missing trusted ones, and T that of the included
trusted updates that hold the parameter (`holders.py`).
The gain is `compute_gain` of the trusted weights.

The integer sum is independent of order. One multiplication and one addition follow, each correctly
rounded by numpy. They must not be fused: an FMA rounds once, not twice.

Pairwise outlier filters and reports exclude updates. They depend only on the round's accepted
updates, so all peers exclude the same ones. Without them one Byzantine peer in three can destroy
the model with well-formed updates, or control the rows of tokens that no other peer trains on.

An untrusted contributor may be a Sybil identity. Its update is subject to the filters, has no
influence on them, and is aggregated only while untrusted updates stay below a third, by members and
by weight. The filters count members, never weight or machines: a heavy Byzantine peer would
otherwise protect itself.

With one shard every peer filters and sums whole updates (`aggregate`). With more, a shard's
reducers do the same for each of its stripes alone and requantize the result (`reduce`), and every
peer applies those sums. Witnesses reduce too, so this module does not import torch.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from fractions import Fraction
from itertools import compress, tee
from typing import Generic, Protocol

import numpy as np
from numpy.typing import ArrayLike, NDArray

from psyche_p2p.codec import (
    SignSource,
    SignsT_co,
    SignUpdate,
    Stripe,
    StripeSum,
    VectorLayout,
    cut_stripes,
    read_together,
)
from psyche_p2p.codec.sums import LEVEL_BITS, LEVELS, list_bands, requantize
from psyche_p2p.config import ModelConfig
from psyche_p2p.ids import PeerId, Tier
from psyche_p2p.model.spec.memory import MAX_CACHED_SUMS
from psyche_p2p.model.spec.schema import parameter_shapes
from psyche_p2p.model.spec.tiers import UNIVERSAL, Neurons, matformer_prefix_dim
from psyche_p2p.optim.holders import Holders
from psyche_p2p.optim.spectral_norm import Strip, find_strips

MIN_CONTRIBUTORS = 3
"""Trusted members that the filters need: two cannot tell which of them is Byzantine."""
MAX_DENSITY_RATIO = 1.5
"""Largest allowed ratio of one update's sign count to another's."""
DENSITY_MARGIN = 1 / 64
"""Signs allowed beyond that ratio, as a fraction of the parameters.

Just after an optimizer reset honest updates are very sparse, and densest with large batches.
"""
MAX_SPECTRAL_RATIO, SPECTRAL_MARGIN = 2, 1 / 32
"""Allowed ratio of two updates' `Strip.measure_spectral_norm`, and the margin beyond it."""
TOKEN_TENSORS = ("model.embed_tokens.weight", "lm_head.weight")
MIN_ROW_CONTRIBUTORS = 2
"""Trusted members that must update a token's row of `TOKEN_TENSORS` for it to move."""
LONE_ROW_SHARE = Fraction(2, 5)
"""Share of a round's weight above which one member moves a row: light peers see few tokens."""
VECTOR_UNIT = 0.5
"""Step size of norms and biases, relative to the round's.

They are so few that an attacker can update all of them in every round. At the full step size that
outweighs two honest peers, and the norms go to 0.
"""
MAX_TOTAL_WEIGHT = (1 << 15) - 1
"""Largest sum of the integer weights, so that every weighted sum of signs fits int16."""
_GAIN_STEPS = 64
_MAX_SIZE_RATIO = 4  # of the parts of a stripe whose spectral norms are compared
_LEVEL_STEPS = 31  # to which levels are rounded for a spectral norm


@dataclass(frozen=True, slots=True)
class Contribution(Generic[SignsT_co]):
    """One peer's sign update for one round, on the parameter vector of its tier."""

    tier: Tier
    signs: SignsT_co
    peer: PeerId | None = None
    """The member that it counts for, which its delegates share; None for a member of its own."""
    distrusted: tuple[PeerId, ...] = ()
    """The peers that this peer reports as harmful (`reputation.py`)."""
    is_trusted: bool = True
    weight: int = 1
    """The number of samples in its slot."""
    neurons: Neurons = ()
    """The FFN neurons that a helper trained; empty for all of its tier."""

    def list_neurons(self, width: int) -> Neurons:
        """Return the neurons that it trained, of a full FFN of `width`."""
        return self.neurons or (range(width >> self.tier),)


@dataclass(frozen=True, slots=True)
class Aggregate:
    """The result of aggregating a round's sign updates."""

    included: tuple[bool, ...]
    """For each contribution, False if it is excluded."""
    holders: Holders
    scales: Sequence[float]
    """The step per unit of `sums`, in step sizes, for each band of `holders`."""
    sums: Iterable[tuple[Stripe, NDArray[np.signedinteger]]]
    """The weighted sum of signs for each local parameter, by stripe; iterate only once."""


class UpdateObserver(Protocol):
    """A hook that sees updates as they are decoded and cannot influence the aggregate."""

    def observe_signs(
        self, contribution: Contribution[SignSource], place: int, signs_n: NDArray[np.int8]
    ) -> None:
        """Observe signs on the part of the local vector that starts at `place`."""

    def observe_matrix(
        self, contribution: Contribution[SignSource], place: int, signs_rc: NDArray[np.floating]
    ) -> None:
        """Observe a strip of a hidden matrix that starts at `place` in the contributor's vector."""


class SignAggregator:
    """Aggregator of sign updates for one tier, working stripe by stripe in host memory.

    The agreed weights thus never depend on the GPU that a peer trains on.
    """

    def __init__(self, model: ModelConfig, tier: Tier) -> None:
        self._layouts: dict[int, VectorLayout] = {
            level: VectorLayout.of(parameter_shapes(model, Tier(level)))
            for level in range(model.max_tier + 1)
        }
        self._shards: dict[int, list[list[Stripe]]] = {}
        self._tier = tier
        self._width = model.intermediate_size

    @property
    def layout(self) -> VectorLayout:
        """The layout of the local parameter vector."""
        return self._layouts[self._tier]

    def list_shards(self, count: int) -> list[list[Stripe]]:
        """Return the stripes of each of `count` shards; those of a tiny model may have none."""
        if count not in self._shards:
            stripes = list(cut_stripes(self._layouts, count))
            self._shards[count] = [stripes[shard::count] for shard in range(count)]
        return self._shards[count]

    def aggregate(
        self,
        contributions: Sequence[Contribution[SignSource]],
        observer: UpdateObserver | None = None,
        *,
        fault_bound: int = 0,
        missing_samples: int = 0,
        local_steps: int = 1,
        only: Contribution[SignSource] | None = None,
    ) -> Aggregate:
        """Filter and sum a round's updates, in one pass if none is excluded and the sums fit.

        Args:
            fault_bound: The round's f: that many members can exclude no update by themselves.
            missing_samples: The samples of the round's trusted slots that have no update.
            local_steps: The round's H; an update of fewer samples took one step for each.
            only: Sum this update alone, with the filters, rows and scales of the whole round.
        """
        holders = self._find_holders(contributions)
        evidence = _Evidence(contributions, holders, self._tier, observer, local_steps)
        weighting, kept = _Weighting(contributions, missing_samples, only), []
        has_room = self.layout.size * weighting.dtype.itemsize <= MAX_CACHED_SUMS
        for stripe, signs_pn in self._read(contributions):
            evidence.observe(stripe, signs_pn)
            if has_room:
                kept.append((stripe, weighting.sum_stripe(stripe, signs_pn, self._tier)))
        included = _cap_untrusted(contributions, holders, evidence.find_included(fault_bound))
        chosen = list(compress(contributions, included))
        weighting = _Weighting(chosen, missing_samples, only)
        recomputed = (
            (stripe, weighting.sum_stripe(stripe, signs_pn, self._tier))
            for stripe, signs_pn in self._read(chosen)
        )
        scales = weighting.compute_scales(holders.is_held_pb[list(included)])
        sums = kept if has_room and all(included) else recomputed
        return Aggregate(included, holders, scales, sums)

    def reduce(
        self,
        contributions: Sequence[Contribution[SignSource]],
        stripes: Iterable[Stripe],
        *,
        fault_bound: int = 0,
        missing_samples: int = 0,
        local_steps: int = 1,
    ) -> Iterator[StripeSum]:
        """Filter, sum and requantize some stripes, with the arguments of `aggregate`.

        Each result depends only on the updates' signs in that stripe, so it can be checked alone.
        """
        holders = self._find_holders(contributions)
        for stripe, signs_pn in self._read(contributions, stripes):
            evidence = _Evidence(contributions, holders, UNIVERSAL, None, local_steps, alone=stripe)
            evidence.observe(stripe, signs_pn)
            included = _cap_untrusted(contributions, holders, evidence.find_included(fault_bound))
            weighting = _Weighting(list(compress(contributions, included)), missing_samples, None)
            chosen_pn = signs_pn if all(included) else signs_pn[list(included)]
            scales = weighting.compute_scales(holders.is_held_pb[list(included)])
            steps_n = weighting.sum_stripe(stripe, chosen_pn, UNIVERSAL).astype(np.float32)
            for _, band, piece in holders.cut(stripe, steps_n):
                piece *= np.float32(scales[band])
            signs_n, levels = requantize(stripe, steps_n)
            result = StripeSum(stripe, SignUpdate.of(signs_n), levels, included)
            if is_too_sharp(result):  # every peer would refuse it
                result = StripeSum(stripe, SignUpdate.of(0 * signs_n), 0 * levels, included)
            yield result

    def list_shares(
        self,
        contributions: Sequence[Contribution[SignSource]],
        only: Contribution[SignSource],
        sums: Iterable[StripeSum],
        missing_samples: int,
    ) -> Iterator[Aggregate]:
        """Yield one update's term in each of a shard's sums; the others' signs are not read.

        It is the term before requantization, which preserves each term on average.
        """
        holders, (sums, cuts) = self._find_holders(contributions), tee(sums)
        stripes = self._read([only], (stripe_sum.stripe for stripe_sum in cuts))
        for stripe_sum, (stripe, (signs_n,)) in zip(sums, stripes, strict=True):
            included = stripe_sum.included
            weighting = _Weighting(list(compress(contributions, included)), missing_samples, only)
            if weighting.summed_weight:
                for band in list_bands(stripe):
                    band.view(signs_n)[stripe_sum.levels[band.levels] == 0] = 0
                terms_n = np.multiply(signs_n, weighting.summed_weight, dtype=np.int16)
                scales = weighting.compute_scales(holders.is_held_pb[list(included)])
                terms = [(stripe, stripe.narrow(terms_n, self._tier))]
                yield Aggregate(included, holders, scales, terms)

    def observe(
        self,
        update: Contribution[SignSource],
        piece: SignSource,
        stripes: Iterable[Stripe],
        observer: UpdateObserver,
    ) -> None:
        """Show an observer one piece of an update, as `aggregate` shows it all."""
        for stripe, (signs_n,) in self._read([replace(update, signs=piece)], stripes):
            for _ in _show_strips(update, stripe, signs_n, self._tier, observer):
                pass

    def apply_sums(
        self, vector: ArrayLike, sums: Iterable[StripeSum], step_size: float
    ) -> tuple[bool, ...]:
        """Add the steps of requantized sums to `vector` in place.

        Returns, for each update, whether the sums include it on at least half of their parameters.
        """
        moved, balance_p = np.asarray(vector), np.zeros(1, np.int64)
        steps = np.ldexp(LEVELS * step_size, -LEVEL_BITS).astype(np.float32)
        for stripe_sum in sums:
            stripe, steps_l = stripe_sum.stripe, steps[stripe_sum.levels]
            for band in list_bands(stripe):
                if len(stripe.largest.shapes[band.name]) < 2:
                    steps_l[band.levels] *= VECTOR_UNIT
            moved[stripe.parts[self._tier]] += stripe.narrow(stripe_sum.expand(steps_l), self._tier)
            balance_p = balance_p + np.where(stripe_sum.included, 1, -1) * stripe.largest.size
        return tuple((balance_p >= 0).tolist())

    def apply(self, vector: ArrayLike, aggregate: Aggregate, step_size: float) -> None:
        """Add the scaled sums of signs to `vector` in place."""
        moved = np.asarray(vector)
        for stripe, sums_n in aggregate.sums:
            moves_n = sums_n.astype(np.float32)
            for _, band, piece in aggregate.holders.cut(stripe, moves_n, self._tier):
                step = step_size * aggregate.scales[band]
                piece *= np.float32(step * VECTOR_UNIT if piece.ndim < 2 else step)
            moved[stripe.parts[self._tier]] += moves_n

    def _read(
        self,
        contributions: Sequence[Contribution[SignSource]],
        stripes: Iterable[Stripe] | None = None,
    ) -> Iterator[tuple[Stripe, NDArray[np.int8]]]:
        """Decode in the full model's stripes, whatever the tiers: spectral norms depend on them."""
        sources = [(update.tier, update.signs) for update in contributions]
        tiers = {UNIVERSAL, self._tier, *(tier for tier, _ in sources)}
        layouts = {tier: layout for tier, layout in self._layouts.items() if tier in tiers}
        holders = self._find_holders(contributions)
        for stripe, signs_pn in read_together(layouts, sources, stripes):
            if any(update.neurons for update in contributions):
                holders.drop_others(stripe, signs_pn)
            yield stripe, signs_pn

    def _find_holders(self, contributions: Sequence[Contribution[SignSource]]) -> Holders:
        return Holders([update.list_neurons(self._width) for update in contributions], self._width)


class _Weighting:
    """The weights of some updates: their exact weighted sum, and its normalization."""

    def __init__(
        self,
        updates: Sequence[Contribution[SignSource]],
        missing_samples: int,
        only: Contribution[SignSource] | None,
    ) -> None:
        self._updates = updates
        self._summed = [only is None or update is only for update in updates]
        self._trusted = _group_by_member(updates)
        self._samples = sum(update.weight for update in updates)
        self._assigned = self._samples + missing_samples
        self._weights = reduce_weights([update.weight for update in updates])
        self.summed_weight = sum(compress(self._weights, self._summed))
        self.dtype = np.dtype(np.int8 if sum(self._weights) <= np.iinfo(np.int8).max else np.int16)

    def sum_stripe(
        self, stripe: Stripe, signs_pn: NDArray[np.int8], tier: Tier
    ) -> NDArray[np.signedinteger]:
        """Return the weighted sum of a stripe's signs on the parameters of `tier`."""
        layout = stripe.largest
        sums_n = np.zeros(layout.size, self.dtype)
        for weight, signs_n in compress(zip(self._weights, signs_pn, strict=True), self._summed):
            sums_n += signs_n if weight == 1 else np.multiply(signs_n, weight, dtype=self.dtype)
        if len(self._trusted) >= MIN_CONTRIBUTORS:
            for name in layout.shapes.keys() & TOKEN_TENSORS:
                part, tokens = layout.parts[name], layout.shapes[name][0]
                rows_ptw = signs_pn[:, part].reshape(len(signs_pn), tokens, -1)
                is_updated_pt = np.asarray(rows_ptw.any(2))
                sums_n[part].reshape(tokens, -1)[self._find_frozen_rows(is_updated_pt)] = 0
        return stripe.narrow(sums_n, tier)

    def compute_scales(self, is_held_pb: NDArray[np.bool_]) -> list[float]:
        """Return gain / sqrt(T * W) for each band of `Holders`.

        The mean of few samples is noisier, so parameters with few holders move less and all get the
        same noise. Likewise missing, untrusted and useless updates shrink the step by a square
        root, and leave its noise as it is.
        """
        trusted = [index for index, update in enumerate(self._updates) if update.is_trusted]
        held_b = np.array(self._weights, np.int64)[trusted] @ is_held_pb[trusted]
        gain = compute_gain([self._updates[index].weight for index in trusted])
        total = sum(self._weights) * self._assigned
        return [
            held and gain * math.sqrt(self._samples / (held * total)) for held in held_b.tolist()
        ]

    def _find_frozen_rows(self, is_updated_pt: NDArray[np.bool_]) -> NDArray[np.bool_]:
        """Mark the token rows that too few trusted members, with too few samples, update.

        Honest peers have no gradient for the embedding of a token that is not in their data. An
        attacker would control that row alone, round after round, until the token triggers any
        output it wants.
        """
        members_t, samples_t = np.zeros((2, is_updated_pt.shape[1]), np.int64)
        for member in self._trusted:
            members_t += is_updated_pt[member].any(0)
            samples_t += [self._updates[index].weight for index in member] @ is_updated_pt[member]
        is_light_t = samples_t <= math.floor(LONE_ROW_SHARE * self._assigned)
        return np.logical_and(members_t < MIN_ROW_CONTRIBUTORS, is_light_t)


def is_too_sharp(stripe_sum: StripeSum) -> bool:
    """Return whether a sum moves further than n updates could that all agree.

    Their gain is at most the cube root of n. Then no level exceeds twice that, and no hidden matrix
    has a larger spectral norm than that many dense random sign updates. This bounds the harm of a
    group without an honest reducer.
    """
    gain = Fraction(compute_gain([1] * len(stripe_sum.included))) * (1 << LEVEL_BITS)
    levels_l = LEVELS[stripe_sum.levels]
    if (highest := int(levels_l.max())) > 2 * gain:
        return True
    unit = highest // _LEVEL_STEPS + 1
    dense_n = stripe_sum.expand((levels_l // unit).astype(np.int8))
    strips = find_strips(stripe_sum.stripe.largest.split(dense_n), np.float64)
    return any(strip.measure_spectral_norm() * unit**2 > gain**2 for _, strip in strips)


def compute_gain(weights: Sequence[int]) -> float:
    """Return the cube root of the effective number of peers, (sum b)^2 / sum b^2.

    The mean of several peers' steps is shorter than each of them, and less noisy. The gain makes up
    for that, so that one learning rate suits any number of peers. It is rounded down to 1/64 by
    integer arithmetic, since `pow` differs between math libraries.
    """
    squares, limit = sum(weight**2 for weight in weights), _GAIN_STEPS**3 * sum(weights) ** 2
    candidates = range(1, _GAIN_STEPS * len(weights) + 1)
    return bisect_right(candidates, limit, key=lambda steps: steps**3 * squares) / _GAIN_STEPS


def reduce_weights(samples: Sequence[int]) -> list[int]:
    """Return the smallest integer weights in proportion to the samples.

    If their sum exceeds `MAX_TOTAL_WEIGHT`, all are halved, rounding up, until it does not.
    """
    divisor = math.gcd(*samples)
    weights = [count // divisor for count in samples]
    while sum(weights) > max(MAX_TOTAL_WEIGHT, len(weights)):
        weights = [(weight + 1) // 2 for weight in weights]
    return weights


def _group_by_member(
    updates: Sequence[Contribution[SignSource]], *, is_trusted: bool = True
) -> list[list[int]]:
    """List, for each trusted member or each untrusted one, the indices of its updates."""
    members: dict[PeerId | int, list[int]] = {}
    for index, update in enumerate(updates):
        if update.is_trusted == is_trusted:
            members.setdefault(update.peer or index, []).append(index)
    return list(members.values())


class _Evidence:
    """The statistics that the outlier filters need, accumulated stripe by stripe."""

    def __init__(
        self,
        contributions: Sequence[Contribution[SignSource]],
        holders: Holders,
        tier: Tier,
        observer: UpdateObserver | None,
        local_steps: int,
        *,
        alone: Stripe | None = None,
    ) -> None:
        """`alone` is the only stripe that will be observed, if not all are."""
        peers = len(contributions)
        self._contributions = contributions
        self._holders = holders
        self._is_local = alone is not None
        self._tier = tier
        self._observer = observer
        self._steps = np.array([min(local_steps, update.weight) for update in contributions])
        self._weights = np.array([update.weight for update in contributions])
        has_tokens = alone is not None and bool(alone.largest.shapes.keys() & TOKEN_TENSORS)
        self._density_work = self._weights if has_tokens else self._steps
        """More samples have more tokens, which shows in a stripe but not in a whole update."""
        self._counts_pb = np.zeros(holders.is_held_pb.shape, np.int64)
        self._sizes_b = np.zeros(holders.is_held_pb.shape[1], np.int64)
        self._spectral_norms = np.zeros(peers)

    def observe(self, stripe: Stripe, signs_pn: NDArray[np.int8]) -> None:
        if len(signs_pn) < MIN_CONTRIBUTORS:
            return
        sizes = defaultdict[str, NDArray[np.int64]](lambda: np.zeros(len(signs_pn), np.int64))
        for name, band, piece_p in self._holders.cut(stripe, signs_pn):
            self._sizes_b[band] += piece_p[0].size
            self._counts_pb[:, band] += [np.count_nonzero(piece) for piece in piece_p]
            sizes[name] += piece_p[0].size * self._holders.is_held_pb[:, band]
        for peer, signs_n in enumerate(signs_pn):
            self._observe_peer(peer, stripe, signs_n, sizes)

    def find_included(self, fault_bound: int) -> tuple[bool, ...]:
        """Check each update against the objections and reports of the other trusted members.

        Either takes a majority of them, and more than f. Honest trainers report each other by
        mistake now and then, so reports take f + 2 wherever that many members could report. A
        member objects if updates with more than half of its samples do. Any of its machines may
        report for it, since only one of them has run an audit.
        """
        updates, trusted = self._contributions, _group_by_member(self._contributions)
        if len(trusted) < MIN_CONTRIBUTORS:
            return (True,) * len(updates)
        objects_op, weights = self._find_objections(), self._weights
        judges_p, objections_p, reports_p = np.zeros((3, len(updates)), np.int64)
        for member in trusted:
            is_other_p = np.ones(len(updates), np.bool_)
            is_other_p[member] = False
            reported = {peer for index in member for peer in updates[index].distrusted}
            objects_p = 2 * (weights[member] @ objects_op[member]) > weights[member].sum()
            judges_p += is_other_p
            objections_p += is_other_p & objects_p
            reports_p += is_other_p & [update.peer in reported for update in updates]
        needed_p = np.maximum(judges_p // 2, fault_bound) + 1
        needed_reports_p = np.maximum(needed_p, np.minimum(fault_bound + 2, judges_p))
        return tuple(((objections_p < needed_p) & (reports_p < needed_reports_p)).tolist())

    def _observe_peer(
        self,
        peer: int,
        stripe: Stripe,
        signs_n: NDArray[np.int8],
        sizes: Mapping[str, NDArray[np.int64]],
    ) -> None:
        """`sizes` has, for each tensor, the number of its elements that each update holds."""
        update = self._contributions[peer]
        for name, strip in _show_strips(update, stripe, signs_n, self._tier, self._observer):
            hidden = strip.signs_rc.shape[0 if matformer_prefix_dim(name) else 1]
            norm = strip.measure_spectral_norm((int(sizes[name][peer]) // hidden, hidden))
            self._spectral_norms[peer] = max(self._spectral_norms[peer], float(norm))

    def _find_objections(self) -> NDArray[np.bool_]:
        """Mark, for each other update (rows), the updates that are outliers relative to it.

        One may be too dense on the parameters that both hold, or have a much higher spectral norm.
        More local steps go further, so both limits grow with the ratio of the two updates' steps.
        Each operation on floats is correctly rounded, and thus the same on every machine.
        """
        is_held_pb, norms_p = self._holders.is_held_pb, self._spectral_norms
        others_op = self._counts_pb @ is_held_pb.T
        sizes_op = (self._sizes_b * is_held_pb) @ is_held_pb.T
        reach_op, density_reach_op = (
            np.maximum(1, work_p / work_p[:, None]) for work_p in (self._steps, self._density_work)
        )
        density_limit_op = MAX_DENSITY_RATIO * others_op + DENSITY_MARGIN * sizes_op
        spectral_limit_op = MAX_SPECTRAL_RATIO * norms_p[:, None] + SPECTRAL_MARGIN
        too_dense_op = density_reach_op * density_limit_op < others_op.T
        too_sharp_op = norms_p > reach_op * spectral_limit_op
        if self._is_local:  # a small tier may hold next to nothing of a stripe
            too_sharp_op &= _MAX_SIZE_RATIO * sizes_op.diagonal()[:, None] >= sizes_op.diagonal()
        return np.asarray(too_dense_op | too_sharp_op)


def _show_strips(
    update: Contribution[SignSource],
    stripe: Stripe,
    signs_n: NDArray[np.int8],
    tier: Tier,
    observer: UpdateObserver | None,
) -> Iterator[tuple[str, Strip]]:
    """Yield an update's hidden matrices in a stripe, and show it to an observer at `tier`."""
    held = {each: stripe.narrow(signs_n, each) for each in {tier, update.tier}}
    if observer is not None:
        observer.observe_signs(update, stripe.parts[tier].start, held[tier])
    layout, start = stripe.layouts[update.tier], stripe.parts[update.tier].start
    for name, strip in find_strips(layout.split(held[update.tier])):
        if observer is not None:
            observer.observe_matrix(update, start + layout.parts[name].start, strip.signs_rc)
        yield name, strip


def _cap_untrusted(
    contributions: Sequence[Contribution[SignSource]], holders: Holders, passed: Sequence[bool]
) -> tuple[bool, ...]:
    """Keep the first untrusted updates that stay below a third of every parameter's holders.

    The coordinator's slots alone do not ensure that: trusted updates may be missing or excluded.
    """
    included = [is_in and u.is_trusted for u, is_in in zip(contributions, passed, strict=True)]
    for index, update in enumerate(contributions):
        if passed[index] and not update.is_trusted:
            included[index] = True
            is_held_pb = holders.is_held_pb[included][:, holders.is_held_pb[index]]
            included[index] = _is_mostly_trusted([*compress(contributions, included)], is_held_pb)
    return tuple(included)


def _is_mostly_trusted(
    updates: Sequence[Contribution[SignSource]], is_held_pb: NDArray[np.bool_]
) -> bool:
    """Return whether untrusted updates have under a third of each band's members and weight."""
    trusted_b, untrusted_b = (
        sum(is_held_pb[member].any(0) for member in _group_by_member(updates, is_trusted=kind))
        for kind in (True, False)
    )
    total_b = [update.weight for update in updates] @ is_held_pb
    weight_b = [update.weight * (not update.is_trusted) for update in updates] @ is_held_pb
    return bool(np.all((2 * untrusted_b < trusted_b) & (3 * weight_b < total_b)))
