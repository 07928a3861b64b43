"""Whose votes lead uphill, by this peer's own gradients.

The public rules compare votes with votes, and a liar that has seen the others' can pass them all:
it agrees where they vote, and does harm everywhere else. But there every trainer has a gradient
that it has not published (as the server has in C. Xie et al., "Zeno", arXiv 1805.10032). So each
names in its updates whom it distrusts, and who is named by most does not count (`counting.py`).
Nobody has to agree on anything in this module.
"""

from __future__ import annotations

import random
from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from psyche_p2p.codec import VectorLayout, Votes
from psyche_p2p.ids import PeerId
from psyche_p2p.wire.messages import MAX_DISTRUSTED

MIN_DOWNHILL = 0.495
"""The share of a peer's recent votes that has to lead downhill (docs/experiments.md)."""
FIRST_ROUNDS, MOST_ROUNDS = 16, 256
"""How long distrust outlasts its cause: twice as long each time, or a liar would take turns."""
_SAMPLED = 1 << 18  # parameters, at most
_DECAY = 0.9  # of the evidence, a round
_CHANCE = 0.7
"""Of n recent votes, so many times the root of n may lead uphill by chance: two deviations."""
_TOKEN_TENSORS = ("model.embed_tokens.weight", "lm_head.weight")


@dataclass(frozen=True, slots=True)
class Slope:
    """Which way is downhill for every so many parameters; others do not know for which."""

    first: int
    stride: int
    downhill: NDArray[np.int8]
    """1 for up, -1 for down, 0 where nobody is judged."""

    @staticmethod
    def of(gradients: Mapping[str, Tensor], layout: VectorLayout) -> Slope:
        """A sample of these gradients; some tensors may have none.

        Only of matrices inside the model. In norms, and in the rows of tokens that do not occur,
        honest votes are all right or all wrong at once: liars would hide behind these.
        """
        stride = -(-layout.size // _SAMPLED) | 1  # odd, or it would stay in a few columns
        first = random.randrange(stride)
        sample = next(iter(gradients.values())).new_zeros(len(range(first, layout.size, stride)))
        for name, gradient in gradients.items():
            if gradient.ndim < 2 or name in _TOKEN_TENSORS:
                continue
            start = layout.parts[name].start
            values = gradient.reshape(-1)[(first - start) % stride :: stride]
            sample[len(range(first, start, stride)) :][: len(values)].copy_(values)
        return Slope(first, stride, -sample.sign().to(torch.int8).cpu().numpy())

    def hide(self, own: Votes) -> None:
        """Judge nobody where we have said ourselves which way we want to go."""
        self.downhill[self._find(own)[0]] = 0

    def count(self, votes: Votes) -> tuple[int, int]:
        """How many of these are seen to lead downhill, and how many uphill."""
        places, signs = self._find(votes)
        products = self.downhill[places] * signs
        return int(np.count_nonzero(products > 0)), int(np.count_nonzero(products < 0))

    def _find(self, votes: Votes) -> tuple[NDArray[np.int64], NDArray[np.int8]]:
        places = votes.positions // self.stride
        sampled = np.flatnonzero(places * self.stride + self.first == votes.positions)
        return places[sampled], votes.signs[sampled]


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


class Distrust:
    """Remembers where others' votes led; one thread may tell it while another asks."""

    def __init__(self) -> None:
        self._records: dict[PeerId, _Record] = {}
        self.peers: tuple[PeerId, ...] = ()
        """Whom we distrust now, the worst first."""

    def on_round(self, index: int, counts: Mapping[PeerId, tuple[int, int]]) -> None:
        """So many of each peer's votes in a round were seen to lead downhill, and uphill."""
        for peer, (downhill, uphill) in counts.items():
            if not downhill + uphill:
                continue
            record = self._records.setdefault(peer, _Record())
            record.surplus = _DECAY * record.surplus + downhill - MIN_DOWNHILL * (downhill + uphill)
            record.votes = _DECAY * record.votes + downhill + uphill
            record.seen_round = index
            if record.surplus < -_CHANCE * record.votes**0.5:
                if index >= record.until_round:
                    record.rounds = min(2 * record.rounds or FIRST_ROUNDS, MOST_ROUNDS)
                record.until_round = index + record.rounds
        records = {k: v for k, v in self._records.items() if index < v.seen_round + MOST_ROUNDS}
        named = (peer for peer, one in records.items() if index < one.until_round)
        self._records = records
        self.peers = tuple(sorted(named, key=lambda peer: records[peer].surplus)[:MAX_DISTRUSTED])
