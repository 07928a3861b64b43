"""Whose votes look least like work: a cheap hint at whose to do again first, and no proof.

Noise agrees with the others' votes in half of the cases, and honest work in more. Copies have the
same votes as somebody else, idlers hardly any. Idlers, and whoever pushes the model somewhere, say
far more often than others what they said a round before. Whoever trains on the batch of another
agrees with that one more than anybody else does. Where all memory has just ended there is little to
say, but for whoever says it late. Who trains on old or wrong data cannot be told by this
(docs/experiments.md).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from itertools import combinations
from statistics import median_low
from typing import TypeAlias

import numpy as np
from numpy.typing import NDArray

from psyche_p2p.blobs.update import Update
from psyche_p2p.codec import SignSource, count_common, pack_signs, read_together
from psyche_p2p.hashing import hash_parts
from psyche_p2p.ids import PeerId

_Pair: TypeAlias = tuple[PeerId, PeerId]
_Round: TypeAlias = Mapping[PeerId, Update[SignSource]]
_ALL = 1000
"""Shares are in thousandths, so that everybody finds the same."""
_SURE = 50
"""Where hardly anybody disagrees, less of it means nothing."""
_LOUD = 3
"""How many times as much as is usual in a round honest trainers may say."""


def most_anomalous_peer(rounds: Iterable[_Round], suspects: frozenset[PeerId]) -> PeerId | None:
    """Which of these trainers did; None if nothing of them is known.

    Author and copier are equally odd. Then it is one or the other, from window to window.
    """
    seen = _Seen()
    for updates in rounds:
        seen.add(updates)
    lot = repr(sorted(seen.counts.items())).encode()
    return max(
        suspects & seen.counts.keys(),
        key=lambda peer: (seen.compute_oddness(peer), hash_parts("odd", peer.encode(), lot)),
        default=None,
    )


class _Seen:
    """Sums over some rounds."""

    def __init__(self) -> None:
        self.counts: Counter[PeerId] = Counter()
        """Of everybody's votes."""
        self._places: Counter[PeerId] = Counter()
        """On how many parameters they could have voted."""
        self._common: Counter[_Pair] = Counter()
        self._same: Counter[_Pair] = Counter()
        self._nearest: Counter[PeerId] = Counter()
        """How often they disagreed with whoever they agreed with most, round by round."""
        self._usual = 0
        """How often any two did."""
        self._repeated: Counter[PeerId] = Counter()
        self._last: _Round = {}
        self._excess: Counter[PeerId] = Counter()
        """By how much they were too loud in a round, at most."""
        self._loudest: Counter[PeerId] = Counter()

    def add(self, updates: _Round) -> None:
        """Take in a round."""
        places = {peer: place for place, peer in enumerate(updates)}
        common_pp2, repeated = _compare(updates, self._last)
        counts = {peer: int(common_pp2[place, place, 0]) for peer, place in places.items()}
        self.counts.update(counts)
        self._repeated.update(repeated)
        self._places.update({peer: one.layout.size for peer, one in updates.items()})
        discord = {}
        for pair in combinations(sorted(updates), 2):
            first, second = sorted(places[peer] for peer in pair)
            common, same = common_pp2[first, second].tolist()
            discord[pair] = _share(common - same, common)
            for key in (pair, pair[::-1]):
                self._common[key] += common
                self._same[key] += same
        if discord:
            self._usual += _SURE + median_low(discord.values())
            for peer in updates:
                nearest = min(one for pair, one in discord.items() if peer in pair)
                self._nearest[peer] += _SURE + nearest
        self._last = updates
        speech = {
            peer: _measure_speech(counts[peer], update.layout.size)
            for peer, update in updates.items()
        }
        usual = median_low(speech.values()) if speech else 0
        for peer, loudness in speech.items():
            self._excess[peer] = max(self._excess[peer], loudness - _LOUD * usual)
            self._loudest[peer] = max(self._loudest[peer], loudness)

    def compute_oddness(self, peer: PeerId) -> int:
        """The largest of six shares, each of which is small for honest work."""
        others, own = [one for one in self.counts if one != peer], self.counts[peer]
        agreement = [_share(self._same[peer, one], self._common[peer, one]) for one in others]
        likeness = [_share(self._common[peer, one], min(own, self.counts[one])) for one in others]
        speech = {one: _measure_speech(self.counts[one], self._places[one]) for one in self.counts}
        again = {one: _SURE + _share(self._repeated[one], n) for one, n in self.counts.items()}
        return max(
            _ALL - median_low(agreement or [_ALL]),
            *likeness,
            _ALL - _share(self._nearest[peer], self._usual) ** 2 // _ALL,
            _ALL - _share(median_low(again.values()), again[peer]),
            _ALL - _share(speech[peer], median_low(speech.values())),
            _share(self._excess[peer], self._loudest[peer]),
        )


def _compare(now: _Round, before: _Round) -> tuple[NDArray[np.int64], Counter[PeerId]]:
    """How many votes peers have in common, and how many of these alike.

    First each with itself and those after it; then each with its own of the round before.
    """
    again = [peer for peer in now if peer in before]
    said = [*now.values(), *(before[peer] for peer in again)]
    layouts = {one.layout.size: one.layout for one in said}
    common_pp2, repeated = np.zeros((len(now), len(now), 2), np.int64), Counter[PeerId]()
    for _, said_pn in read_together(layouts, [(one.layout.size, one.votes) for one in said]):
        new_p2w, old_p2w = np.split(pack_signs(said_pn), [len(now)])
        old = dict(zip(again, old_p2w, strict=True))
        for place, peer in enumerate(now):
            common_pp2[place, place:] += count_common(new_p2w[place], new_p2w[place:])
            if peer in old:
                repeated[peer] += int(count_common(new_p2w[place], old[peer][None])[0, 0])
    return common_pp2, repeated


def _measure_speech(votes: int, places: int) -> int:
    """Votes on a million parameters."""
    return 1_000_000 * votes // places


def _share(part: int, whole: int) -> int:
    return _ALL * part // max(1, whole)
