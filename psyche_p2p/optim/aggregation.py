"""Counting a round's votes: the one place where all peers must compute the same bits.

Votes are integers, and the order in which they are added does not matter. What a parameter moves by
is their sum times a unit, and a single addition follows, each correctly rounded by numpy. Nothing
here may be fused by a library: a multiply-add in one instruction rounds once where two round twice.

Public rules say which votes count in a round. They follow from the round's accepted updates alone,
so that everybody leaves out the same ones. Without them one liar of three with well-formed votes
destroys the model (docs/experiments.md), or writes what it likes for tokens that nobody else has.

An untrusted contributor may be one of many Sybil keys. Its update is subject to these rules, has no
say in them, and is aggregated only while untrusted updates are fewer than a third.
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

MIN_JUDGED = 3
"""With fewer contributors nobody can say which of them lies."""
MAX_DENSITY_RATIO = Fraction(3, 2)
"""How many times another's votes one peer may have, without its objecting."""
FREE_NUMBER = Fraction(1, 64)
"""And on what share of the parameters beyond that.

Early in a window honest peers say little, and those with large batches the most."""
MIN_AGREEMENT = Fraction(49, 100)
"""How often two peers who vote on the same parameter have to say the same.

Late in a run honest peers agree hardly more often than in half of the cases. Who pushes a model
anywhere disagrees more often, since the others push back (docs/experiments.md)."""
MIN_OVERLAP = Fraction(3, 4)
"""On how many parameters two peers have to vote both, times what chance alone would give.

Honest ones do on more, but hardly if rounds have several local steps (docs/experiments.md)."""
MIN_COMMON = 2000
"""With fewer common votes, which may be those of a few words' embeddings, nobody objects."""
MAX_SHARPNESS, FREE_SHARPNESS = 2, Fraction(1, 32)
"""How many times as sharp as another's votes one peer's may be (`sharpness.py`), and beyond."""
TOKEN_TENSORS = ("model.embed_tokens.weight", "lm_head.weight")
MIN_ROW_CONTRIBUTORS = 2
"""A token's row of these moves in a round if so many peers have votes in it."""
VECTOR_UNIT = 0.5
"""Of a round's unit, what a vote moves a norm or a bias by.

They are so few that a liar can vote on all of them in every round. With a whole unit that is more
than two honest peers' steps, and the norms go to 0."""
MOST_KEPT = 1 << 28
"""Sums of so many parameters, a byte each, are kept; a larger model's votes are read twice."""
_AT_ONCE = 1 << 18  # parameters; stays in a core's cache
_ON_CARDS = 1 << 26  # what is made of so many hardly needs room beside a large model


@dataclass(frozen=True, slots=True)
class Contribution(Generic[SignsT_co]):
    """One peer's votes of one round, on the vector of its tier."""

    tier: Tier
    votes: SignsT_co
    peer: PeerId | None = None
    distrusted: tuple[PeerId, ...] = ()
    """Whose votes this peer finds to do harm (`distrust.py`)."""
    is_trusted: bool = True


@dataclass(frozen=True, slots=True)
class Aggregate:
    """What came of a round's votes."""

    counted: tuple[bool, ...]
    """For each contribution, whether it counts."""
    tiers: tuple[Tier, ...]
    """Of the trusted ones that do."""
    sums: Iterable[tuple[Stripe, NDArray[np.signedinteger]]]
    """Their votes for up less those for down, for each parameter that we hold; to be read once."""


class UpdateObserver(Protocol):
    """Is shown a round's votes while they are read anyway, and has no say in their count."""

    def observe_signs(
        self, whose: Contribution[SignSource], place: int, said_n: NDArray[np.int8]
    ) -> None:
        """Those on a part of our own vector, which begins there."""

    def observe_matrix(self, whose: Contribution[SignSource], place: int, signs_rc: Tensor) -> None:
        """Those on a strip of a matrix inside the model, which begins there in its vector."""


class SignAggregator:
    """Applies rounds to the parameters of one tier, in main memory, a portion at a time.

    So the agreed bits depend on no graphics card, whatever its peer trains on.
    """

    def __init__(self, model: ModelConfig, tier: Tier) -> None:
        self._layouts = [
            VectorLayout.of(parameter_shapes(model, Tier(one))) for one in range(model.max_tier + 1)
        ]
        self._tier = tier

    @property
    def layout(self) -> VectorLayout:
        """Of the parameters that rounds are applied to."""
        return self._layouts[self._tier]

    def count(
        self,
        contributions: Sequence[Contribution[SignSource]],
        onlooker: UpdateObserver | None = None,
        *,
        fault_bound: int = 0,
    ) -> Aggregate:
        """Find whose votes count. If all do, and their sums can be kept, they are read once.

        `fault_bound` is the round's f: that many contributors can exclude no update by themselves.
        """
        evidence = _Evidence(contributions, self._layouts, self._tier, onlooker)
        has_room, kept = self.layout.size <= MOST_KEPT, []
        for portion, said_pn in self._read(contributions):
            evidence.see(portion, said_pn)
            if has_room:
                kept.append((portion, self._add_up(portion, said_pn, contributions)))
        counted = _cap_untrusted(contributions, evidence.find_counted(fault_bound))
        chosen = list(compress(contributions, counted))
        again = (
            (portion, self._add_up(portion, said, chosen)) for portion, said in self._read(chosen)
        )
        tiers = tuple(update.tier for update in chosen if update.is_trusted)
        return Aggregate(counted, tiers, kept if has_room and all(counted) else again)

    def apply(self, vector: Tensor, tally: Aggregate, unit: float) -> None:
        """Move every parameter by the mean of the votes, times a unit (`compute_step`)."""
        moved, tiers = vector.numpy(), {self._tier, *(max(one, self._tier) for one in tally.tiers)}
        steps = {tier: compute_step(unit, tier, tally) for tier in sorted(tiers)}
        for portion, sums_n in tally.sums:
            layout = portion.layouts[self._tier]
            sums, moves_n = layout.split(sums_n), np.empty(layout.size, np.float32)
            for name, moves in layout.split(moves_n).items():
                # each smaller tier has a corner of the one before, which more peers hold
                shapes = {portion.layouts[tier].shapes[name]: step for tier, step in steps.items()}
                for shape, step in shapes.items():
                    own = np.float32(step * VECTOR_UNIT if len(shape) < 2 else step)
                    np.multiply(take_corner(sums[name], shape), own, out=take_corner(moves, shape))
            moved[portion.parts[self._tier]] += moves_n

    def _read(
        self, contributions: Sequence[Contribution[SignSource]]
    ) -> Iterator[tuple[Stripe, NDArray[np.int8]]]:
        """In the strips of the whole model, whatever the tiers are: sharpness depends on them."""
        sources = [(one.tier, one.votes) for one in contributions]
        tiers = {UNIVERSAL, self._tier, *(tier for tier, _ in sources)}
        return read_together({tier: self._layouts[tier] for tier in tiers}, sources)

    def _add_up(
        self,
        portion: Stripe,
        said_pn: NDArray[np.int8],
        contributions: Sequence[Contribution[SignSource]],
    ) -> NDArray[np.signedinteger]:
        """A portion's sums, but for token rows that fewer than two trusted peers update.

        Honest peers have no gradient for the embedding of a token that is not in their data. A liar
        would decide alone there, round after round, until such a token makes the model say whatever
        the liar wants.
        """
        layout, peers = portion.largest, len(said_pn)
        sums_n = said_pn.sum(0, np.int8 if peers <= np.iinfo(np.int8).max else np.int16)
        trusted_p = np.array([update.is_trusted for update in contributions], np.bool_)
        for name in layout.shapes.keys() & TOKEN_TENSORS if trusted_p.sum() >= MIN_JUDGED else ():
            part, tokens = layout.parts[name], layout.shapes[name][0]
            speakers_t = (
                said_pn[:, part].reshape(peers, tokens, -1).any(2).sum(0, where=trusted_p[:, None])
            )
            sums_n[part].reshape(tokens, -1)[speakers_t < MIN_ROW_CONTRIBUTORS] = 0
        return portion.narrow(sums_n, self._tier)


class _Evidence:
    """What the public rules need to know of a round's votes, gathered portion by portion."""

    def __init__(
        self,
        contributions: Sequence[Contribution[SignSource]],
        layouts: Sequence[VectorLayout],
        tier: Tier,
        onlooker: UpdateObserver | None,
    ) -> None:
        peers = len(contributions)
        self._contributions = contributions
        self._layouts = layouts
        self._tier = tier
        self._onlooker = onlooker
        self._numbers = np.zeros((peers, len(layouts)), np.int64)
        """How many votes each peer has on what each tier holds, from its own tier on."""
        self._common = np.zeros((peers, peers, 2), np.int64)
        """On how many parameters a peer and a later one both vote, and on how many alike."""
        self._sharpness = [Fraction(0)] * peers

    def see(self, portion: Stripe, said_pn: NDArray[np.int8]) -> None:
        if len(said_pn) < MIN_JUDGED:
            return
        packed_p2w = pack_signs(said_pn)
        for peer, said_n in enumerate(said_pn):
            self._common[peer, peer + 1 :] += count_common(packed_p2w[peer], packed_p2w[peer + 1 :])
            self._see_one(peer, portion, said_n)

    def find_counted(self, fault_bound: int) -> tuple[bool, ...]:
        """Return, for each update, whether it passes the trusted contributors' checks."""
        peers = range(len(self._contributions))
        trusted = [peer for peer in peers if self._contributions[peer].is_trusted]
        if len(trusted) < MIN_JUDGED:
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

    def _see_one(self, peer: int, portion: Stripe, said_n: NDArray[np.int8]) -> None:
        whose, onlooker = self._contributions[peer], self._onlooker
        held = {tier: portion.narrow(said_n, tier) for tier in portion.layouts}
        for tier, held_n in held.items():
            self._numbers[peer, tier] += np.count_nonzero(held_n) if tier >= whose.tier else 0
        if onlooker is not None:
            onlooker.observe_signs(whose, portion.parts[self._tier].start, held[self._tier])
        layout, start = portion.layouts[whose.tier], portion.parts[whose.tier].start
        for name, strip in find_strips(layout.split(held[whose.tier])):
            self._sharpness[peer] = max(self._sharpness[peer], strip.measure_sharpness())
            if onlooker is not None:
                onlooker.observe_matrix(whose, start + layout.parts[name].start, strip.signs_rc)

    def _objects(self, other: int, peer: int) -> bool:
        """Whether one peer's votes object to another's.

        They do to such as are many more on what both hold, mostly say the opposite where both vote,
        keep away from where others vote, or pull a matrix much further in one direction.
        """
        shared = max(self._contributions[one].tier for one in (peer, other))
        own, others = (int(self._numbers[one, shared]) for one in (peer, other))
        both, alike = self._common[min(peer, other), max(peer, other)].tolist()
        size, sharpness = self._layouts[shared].size, self._sharpness
        opposes = both >= MIN_COMMON and alike < MIN_AGREEMENT * both
        by_chance = Fraction(own * others, size)
        avoids = by_chance >= MIN_COMMON and both < MIN_OVERLAP * by_chance
        is_loud = own > MAX_DENSITY_RATIO * others + FREE_NUMBER * size
        is_sharp = sharpness[peer] > MAX_SHARPNESS * sharpness[other] + FREE_SHARPNESS
        return bool(is_loud or opposes or avoids or is_sharp)


def _cap_untrusted(
    contributions: Sequence[Contribution[SignSource]], passed: Sequence[bool]
) -> tuple[bool, ...]:
    """Keep the first untrusted updates that stay below a third of every parameter's holders.

    The coordinator's slots alone do not ensure that: trusted updates may be missing or excluded.
    """
    trusted = [update.tier for update in compress(contributions, passed) if update.is_trusted]
    kept: list[Tier] = []
    counted = list(passed)
    for index, update in enumerate(contributions):
        if counted[index] and not update.is_trusted:
            tiers = [*kept, update.tier]
            counted[index] = all(
                2 * _count_holders(tier, tiers) < _count_holders(tier, trusted) for tier in tiers
            )
            kept = tiers if counted[index] else kept
    return tuple(counted)


def _count_holders(tier: Tier, tiers: Sequence[Tier]) -> int:
    return sum(held <= tier for held in tiers)


def compute_step(unit: float, tier: Tier, tally: Aggregate) -> float:
    """What one vote moves a parameter by that this tier holds, and no smaller one.

    The mean of a few is noisier than that of all, so what only some hold moves less: by as much as
    makes noise move all parameters alike (docs/experiments.md).

    Only trusted holders count. Untrusted updates thus leave the noise of the step as it is, and a
    useless one shrinks the step by sqrt(t / n) instead of t / n, with t of n updates trusted.
    """
    return unit / math.sqrt(_count_holders(tier, tally.tiers) * sum(tally.counted) or 1)


def cut(size: int, device: torch.device) -> Iterator[slice]:
    """Parts of a vector, which on the CPU stay in a core's cache over several operations."""
    at_once = _AT_ONCE if device.type == "cpu" else _ON_CARDS
    for begin in range(0, size, at_once):
        yield slice(begin, min(begin + at_once, size))
