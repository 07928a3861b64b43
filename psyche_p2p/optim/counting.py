"""Counting a round's votes: the one place where all peers must compute the same bits.

Votes are integers, and the order in which they are added does not matter. What a parameter moves by
is looked up in a table that numpy makes with correctly rounded operations, and a single addition
follows. Nothing here may be fused by a library: a multiply-add in one instruction rounds once where
two round twice.

Public rules say which votes count in a round. They follow from the round's accepted updates alone,
so that everybody leaves out the same ones. Without them one liar of three with well-formed votes
destroys the model (docs/experiments.md), or writes what it likes for tokens that nobody else has.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from fractions import Fraction
from functools import partial
from itertools import islice
from typing import Generic, Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from psyche_p2p.codec import (
    Portion,
    VectorLayout,
    Votes,
    VoteSource,
    VotesT_co,
    map_positions,
    read_together,
)
from psyche_p2p.config import ModelConfig
from psyche_p2p.ids import PeerId, Tier
from psyche_p2p.model.schema import parameter_shapes
from psyche_p2p.optim.sharpness import measure_sharpness

MIN_JUDGED = 3
"""With fewer contributors nobody can say which of them lies."""
MAX_NUMBER = Fraction(3, 2)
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
MIN_SPEAKERS = 2
"""A token's row moves in a round if so many peers have votes in it."""
VECTOR_UNIT = 0.5
"""Of a round's unit, what a vote moves a norm or a bias by.

They are so few that a liar can vote on all of them in every round. With a whole unit that is more
than two honest peers' steps, and the norms go to 0."""
_AT_ONCE = 1 << 18  # parameters; stays in a core's cache
_ON_CARDS = 1 << 26  # what is made of so many hardly needs room beside a large model


@dataclass(frozen=True, slots=True)
class Contribution(Generic[VotesT_co]):
    """One peer's votes of one round, on the vector of its tier."""

    tier: Tier
    votes: VotesT_co
    peer: PeerId | None = None
    distrusted: tuple[PeerId, ...] = ()
    """Whose votes this peer finds to do harm (`distrust.py`)."""


class Onlooker(Protocol):
    """Is shown a round's votes while they are read anyway, and has no say in their count."""

    def see_votes(self, whose: Contribution[VoteSource], votes: Votes) -> None:
        """Those on a part of our own vector."""

    def see_matrix(self, whose: Contribution[VoteSource], place: int, votes_rc: Tensor) -> None:
        """Those on a strip of a matrix inside the model, which begins there in its vector."""


class VoteCounter:
    """Applies rounds to the parameters of one tier, in main memory, a portion at a time.

    So the agreed bits depend on no graphics card, whatever its peer trains on.
    """

    def __init__(self, model: ModelConfig, tier: Tier) -> None:
        self._layouts = [
            VectorLayout.of(parameter_shapes(model, Tier(one))) for one in range(model.max_tier + 1)
        ]
        self._tier = tier
        # head and embedding come first in the vector of every tier, with a row for each token;
        # adapters have none of these
        embedding = self.layout.parts.get("model.embed_tokens.weight")
        self._tokens_end = 0 if embedding is None else embedding.stop
        self._row_size = model.hidden_size

    @property
    def layout(self) -> VectorLayout:
        """Of the parameters that rounds are applied to."""
        return self._layouts[self._tier]

    def find_counted(
        self, contributions: Sequence[Contribution[VoteSource]], onlooker: Onlooker | None = None
    ) -> tuple[bool, ...]:
        """Whose votes count: not theirs to whom more than half of the others object.

        One peer's votes object to another's that are many more on what both hold, that mostly say
        the opposite where both vote, that keep away from where others vote, or that pull a matrix
        much further in one direction. Nor do theirs count whom more than half of them distrust.
        """
        peers, tiers = range(len(contributions)), [one.tier for one in contributions]
        numbers = np.zeros((len(peers), len(self._layouts)), np.int64)
        common, same = (np.zeros((len(peers), len(peers)), np.int64) for _ in range(2))
        for portion, votes in self._read(contributions):
            if len(contributions) < MIN_JUDGED:
                continue  # nobody objects, but what is damaged is noticed before anything moves
            for peer, one in enumerate(votes):
                _count_by_tier(portion, tiers[peer], one, set(tiers), numbers[peer])
                if onlooker is not None:
                    ours = self._on_own_vector(portion, tiers[peer], one)
                    onlooker.see_votes(contributions[peer], ours)
            _compare(portion, tiers, votes, common, same)
        if len(contributions) < MIN_JUDGED:
            return (True,) * len(contributions)
        sharpness = [self._measure_sharpness(one, onlooker) for one in contributions]

        def objects(other: int, peer: int) -> bool:
            shared, pair = max(tiers[peer], tiers[other]), (min(peer, other), max(peer, other))
            own, others = (int(numbers[one, shared]) for one in (peer, other))
            size, both, alike = self._layouts[shared].size, int(common[pair]), int(same[pair])
            opposes = both >= MIN_COMMON and alike < MIN_AGREEMENT * both
            by_chance = Fraction(own * others, size)
            avoids = by_chance >= MIN_COMMON and both < MIN_OVERLAP * by_chance
            is_loud = own > MAX_NUMBER * others + FREE_NUMBER * size
            is_sharp = sharpness[peer] > MAX_SHARPNESS * sharpness[other] + FREE_SHARPNESS
            return is_loud or opposes or avoids or is_sharp

        return tuple(
            2 * sum(objects(other, peer) for other in peers if other != peer) < len(contributions)
            and not _is_distrusted(contributions[peer].peer, contributions)
            for peer in peers
        )

    def apply(
        self, vector: Tensor, contributions: Sequence[Contribution[VoteSource]], unit: float
    ) -> None:
        """Move every parameter by the mean of the votes, times a unit (`make_step_table`).

        Votes in a token's row where a single peer has any are left out. Parts of the vector are
        moved at once, by as many threads as torch may use.
        """
        tiers, moved = [one.tier for one in contributions], vector.numpy()
        table = make_step_table(len(contributions), unit)

        def move(read: tuple[Portion, list[Votes]]) -> None:
            # for each parameter the place of its step: its holders' row, and there the summed votes
            portion, votes = read
            layouts, places, voted = portion.layouts, self._place_holders(portion, tiers), []
            for tier, one in zip(tiers, self._leave_out_lone_rows(portion, votes), strict=True):
                positions, held = map_positions(one.positions, layouts[tier], layouts[self._tier])
                places[positions] += one.signs[held]
                voted.append(positions)
            steps = np.zeros(len(places), np.float32)
            for positions in voted:  # only there, since most parameters have no votes
                steps[positions] = table[places[positions]]
            for tensor in layouts[self._tier].split(steps).values():
                if tensor.ndim < 2:
                    tensor[...] *= np.float32(VECTOR_UNIT)
            moved[portion.parts[self._tier]] += steps

        reading, threads = self._read(contributions), torch.get_num_threads()
        with ThreadPoolExecutor(threads) as pool:
            while portions := list(islice(reading, threads)):
                list(pool.map(move, portions))

    def _read(
        self, contributions: Sequence[Contribution[VoteSource]]
    ) -> Iterator[tuple[Portion, list[Votes]]]:
        sources = [(one.tier, one.votes) for one in contributions]
        tiers = {self._tier, *(tier for tier, _ in sources)}
        return read_together({tier: self._layouts[tier] for tier in tiers}, sources)

    def _measure_sharpness(
        self, whose: Contribution[VoteSource], onlooker: Onlooker | None
    ) -> Fraction:
        look = None if onlooker is None else partial(onlooker.see_matrix, whose)
        return measure_sharpness(whose.votes, self._layouts[whose.tier], look)

    def _on_own_vector(self, portion: Portion, tier: Tier, votes: Votes) -> Votes:
        layouts = portion.layouts
        positions, held = map_positions(votes.positions, layouts[tier], layouts[self._tier])
        return Votes(positions + portion.parts[self._tier].start, votes.down[held])

    def _leave_out_lone_rows(self, portion: Portion, votes: list[Votes]) -> list[Votes]:
        """The votes but for those on tokens of which nobody else says anything.

        Honest peers have no gradient for the embedding of a token that is not in their data. A liar
        would decide alone there, round after round, until such a token makes the model say whatever
        the liar wants.
        """
        rows_end = self._tokens_end - portion.parts[self._tier].start
        if len(votes) < MIN_JUDGED or rows_end <= 0:
            return votes
        rows_end = min(rows_end, portion.layouts[self._tier].size)
        edges = np.arange(0, rows_end + 1, self._row_size)
        numbers = [np.diff(np.searchsorted(one.positions, edges)) for one in votes]
        moves = np.sum([one > 0 for one in numbers], axis=0) >= MIN_SPEAKERS
        heard = []
        for one, number in zip(votes, numbers, strict=True):
            counts = np.ones(len(one), np.bool_)
            counts[: number.sum()] = np.repeat(moves, number)
            heard.append(Votes(one.positions[counts], one.down[counts]))
        return heard

    def _place_holders(self, portion: Portion, tiers: Sequence[Tier]) -> NDArray[np.int32]:
        """For every parameter, the middle of its holders' row in the table of steps."""
        layout, smaller = portion.layouts[self._tier], [one for one in tiers if one > self._tier]
        row = 2 * len(tiers) + 1
        places = np.full(layout.size, (len(tiers) - len(smaller)) * row + len(tiers), np.int32)
        for tier in smaller:
            shapes = portion.layouts[tier].shapes
            for name, tensor in layout.split(places).items():
                tensor[tuple(slice(size) for size in shapes[name])] += row
        return places


def _is_distrusted(peer: PeerId | None, contributions: Sequence[Contribution[VoteSource]]) -> bool:
    named = sum(peer in one.distrusted for one in contributions if one.peer != peer)
    return 2 * named >= len(contributions)


def _count_by_tier(
    portion: Portion, own: Tier, votes: Votes, tiers: set[Tier], numbers: NDArray[np.int64]
) -> None:
    """Add how many votes are on what each of these tiers holds, as far as it holds less."""
    for tier in tiers:
        if tier >= own:
            held = map_positions(votes.positions, portion.layouts[own], portion.layouts[tier])[1]
            numbers[tier] += np.count_nonzero(held)


def _compare(
    portion: Portion,
    tiers: Sequence[Tier],
    votes: Sequence[Votes],
    common: NDArray[np.int64],
    same: NDArray[np.int64],
) -> None:
    """Add on how many parameters every two peers both vote, and on how many alike."""
    peers, largest = range(len(votes)), portion.layouts[min(tiers)]
    places = [
        map_positions(one.positions, portion.layouts[tier], largest)[0]
        for tier, one in zip(tiers, votes, strict=True)
    ]
    signs = [one.signs for one in votes]
    said = np.zeros(largest.size, np.int8)
    for first in peers[:-1]:
        said[places[first]] = signs[first]
        for second in range(first + 1, len(peers)):
            there = said[places[second]]
            common[first, second] += np.count_nonzero(there)
            same[first, second] += np.count_nonzero(there == signs[second])
        said[places[first]] = 0


def make_step_table(peers: int, unit: float) -> NDArray[np.float32]:
    """What a parameter moves by: for each number of holders a row of all sums of their votes.

    The mean of a few is noisier than that of all, so what only some hold moves less: by as much as
    makes noise move all parameters alike (docs/experiments.md).
    """
    sums = np.arange(-peers, peers + 1, dtype=np.float64)
    divisors = np.sqrt(np.maximum(np.arange(peers + 1, dtype=np.float64) * peers, 1))
    steps = sums[None, :] * np.float64(unit) / divisors[:, None]
    table: NDArray[np.float32] = steps.astype(np.float32).reshape(-1)
    return table


def cut(size: int, device: torch.device) -> Iterator[slice]:
    """Parts of a vector, which on the CPU stay in a core's cache over several operations."""
    at_once = _AT_ONCE if device.type == "cpu" else _ON_CARDS
    for begin in range(0, size, at_once):
        yield slice(begin, min(begin + at_once, size))
