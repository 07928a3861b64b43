"""Anomaly scores of sign updates: a cheap hint at which peer to audit first, not a proof.

- Noise agrees with other updates half the time; honest updates agree more.
- A copy has the same positions as another update, and an idle peer has hardly any.
- Idle and poisoning peers repeat their previous round's update far more than others.
- A peer that trains on another's batch agrees unusually well with that peer.
- Just after an optimizer reset updates are sparse, unless they are replayed from earlier.

Training on stale or wrong data is not detected.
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
"""Fractions are integers in thousandths, so that all peers compute the same score."""
_SURE = 50
"""Additive smoothing: differences between very small rates mean nothing."""
_MAX_DENSITY_RATIO = 3
"""Density that an honest update may have, relative to the round's median."""


def most_anomalous_peer(rounds: Iterable[_Round], suspects: frozenset[PeerId]) -> PeerId | None:
    """Return the suspect with the highest anomaly score, or None if none has an update.

    A copied update gives its author and the copier the same score, so ties are broken by a hash
    that differs per window.
    """
    statistics = _Statistics()
    for updates in rounds:
        statistics.add(updates)
    salt = repr(sorted(statistics.counts.items())).encode()
    return max(
        suspects & statistics.counts.keys(),
        key=lambda peer: (statistics.compute_score(peer), hash_parts("odd", peer.encode(), salt)),
        default=None,
    )


class _Statistics:
    """Statistics of sign updates, summed over rounds."""

    def __init__(self) -> None:
        self.counts: Counter[PeerId] = Counter()
        """Signs per peer."""
        self._places: Counter[PeerId] = Counter()
        """Parameters that each peer could have updated."""
        self._common: Counter[_Pair] = Counter()
        self._same: Counter[_Pair] = Counter()
        self._nearest: Counter[PeerId] = Counter()
        """Each peer's disagreement with its closest peer, summed over rounds."""
        self._usual = 0
        """The median pairwise disagreement, summed over rounds."""
        self._repeated: Counter[PeerId] = Counter()
        self._last: _Round = {}
        self._excess: Counter[PeerId] = Counter()
        """Each peer's largest excess density in any round."""
        self._max_density: Counter[PeerId] = Counter()

    def add(self, updates: _Round) -> None:
        """Add a round."""
        places = {peer: place for place, peer in enumerate(updates)}
        common_pp2, repeated = _compare(updates, self._last)
        counts = {peer: int(common_pp2[place, place, 0]) for peer, place in places.items()}
        self.counts.update(counts)
        self._repeated.update(repeated)
        self._places.update({peer: update.layout.size for peer, update in updates.items()})
        disagreement = {}
        for pair in combinations(sorted(updates), 2):
            first, second = sorted(places[peer] for peer in pair)
            common, same = common_pp2[first, second].tolist()
            disagreement[pair] = _share(common - same, common)
            for key in (pair, pair[::-1]):
                self._common[key] += common
                self._same[key] += same
        if disagreement:
            self._usual += _SURE + median_low(disagreement.values())
            for peer in updates:
                nearest = min(rate for pair, rate in disagreement.items() if peer in pair)
                self._nearest[peer] += _SURE + nearest
        self._last = updates
        density = {
            peer: _measure_density(counts[peer], update.layout.size)
            for peer, update in updates.items()
        }
        usual = median_low(density.values()) if density else 0
        for peer, peer_density in density.items():
            self._excess[peer] = max(self._excess[peer], peer_density - _MAX_DENSITY_RATIO * usual)
            self._max_density[peer] = max(self._max_density[peer], peer_density)

    def compute_score(self, peer: PeerId) -> int:
        """Return the largest of six fractions, each of which is small for honest training."""
        others, own = [other for other in self.counts if other != peer], self.counts[peer]
        agreement = [_share(self._same[peer, other], self._common[peer, other]) for other in others]
        likeness = [
            _share(self._common[peer, other], min(own, self.counts[other])) for other in others
        ]
        density = {
            other: _measure_density(self.counts[other], self._places[other])
            for other in self.counts
        }
        again = {
            other: _SURE + _share(self._repeated[other], n) for other, n in self.counts.items()
        }
        return max(
            _ALL - median_low(agreement or [_ALL]),
            *likeness,
            _ALL - _share(self._nearest[peer], self._usual) ** 2 // _ALL,
            _ALL - _share(median_low(again.values()), again[peer]),
            _ALL - _share(density[peer], median_low(density.values())),
            _share(self._excess[peer], self._max_density[peer]),
        )


def _compare(now: _Round, before: _Round) -> tuple[NDArray[np.int64], Counter[PeerId]]:
    """Count shared positions and equal signs.

    Returns the upper triangle of pairwise counts, and each peer's overlap with its previous round.
    """
    again = [peer for peer in now if peer in before]
    updates = [*now.values(), *(before[peer] for peer in again)]
    layouts = {update.layout.size: update.layout for update in updates}
    common_pp2, repeated = np.zeros((len(now), len(now), 2), np.int64), Counter[PeerId]()
    for _, signs_pn in read_together(
        layouts, [(update.layout.size, update.signs) for update in updates]
    ):
        new_p2w, old_p2w = np.split(pack_signs(signs_pn), [len(now)])
        old = dict(zip(again, old_p2w, strict=True))
        for place, peer in enumerate(now):
            common_pp2[place, place:] += count_common(new_p2w[place], new_p2w[place:])
            if peer in old:
                repeated[peer] += int(count_common(new_p2w[place], old[peer][None])[0, 0])
    return common_pp2, repeated


def _measure_density(signs: int, places: int) -> int:
    """Return the signs per million parameters."""
    return 1_000_000 * signs // places


def _share(part: int, whole: int) -> int:
    return _ALL * part // max(1, whole)
