"""Suspicion: whom to audit next, and at full speed. It excludes no trainer.

A false alarm costs one replay, and doubles the time until the next alarm is heeded. So the two
signals need no calibration. One is a trainer whose updates keep pointing against the sum of the
others. The other is a jump of the held-out loss, which makes the least agreeing trainer suspect.

Shape suffixes: p update, n parameter.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from statistics import fmean

import numpy as np
from numpy.typing import NDArray

from psyche_p2p.blobs import BlobStore
from psyche_p2p.common.ids import PeerId, RoundIndex, Tier
from psyche_p2p.config import RunConfig
from psyche_p2p.optim.aggregation import list_stripes
from psyche_p2p.training.ipc.rounds import read_stripe
from psyche_p2p.wire.records import ClosedRound

_STREAK = 5
"""The number of rounds in a row with a negative cosine that makes a trainer a suspect."""
_FIRST_REST_ROUNDS = 8
_MAX_REST_ROUNDS = 256
_MAX_VALUES = 1 << 16
"""The most values of each update that are compared; they are evenly spaced over one stripe."""


def measure_cosines(
    config: RunConfig, store: BlobStore, closed: ClosedRound, me: PeerId
) -> dict[PeerId, float]:
    """Return each accepted update's cosine with the sum of the others, all scaled to length 1.

    Only one stripe (a slice of the model) is compared, and which one changes with the round. The
    result is empty if there are fewer than two updates, or this peer holds no stripe of them.
    """
    if closed.groups:  # a reducer has only its own shard's pieces
        ours = [shard for shard, group in enumerate(closed.groups) if me in group.seats]
    else:
        # A round without groups has a single shard, which every peer holds.
        ours = [0]
    stripes = list_stripes(config.model, closed.shard_count)
    # Stripes are dealt to the shards in turn.
    held = stripes[ours[0] :: closed.shard_count] if ours else ()
    if len(closed.accepted) < 2 or not held:
        return {}
    stripe = held[closed.round % len(held)]
    # Only the blocks of the smallest model are compared, because every update has those.
    blocks = stripe.count_blocks(Tier(config.model.max_tier))
    rows = []
    for blob in closed.accepted:
        values_n = read_stripe(store, blob.blob_hash, stripe).expand()[:blocks].ravel()
        stride = 1 + len(values_n) // _MAX_VALUES
        rows.append(values_n[::stride].astype(np.float64))
    units_pn = _normalize(np.stack(rows))
    others_pn = _normalize(units_pn.sum(0) - units_pn)
    cosines_p = (units_pn * others_pn).sum(1)
    trainers = [blob.trainer for blob in closed.accepted]
    return dict(zip(trainers, cosines_p.tolist(), strict=True))


def _normalize(rows_pn: NDArray[np.float64]) -> NDArray[np.float64]:
    norms_p1 = np.sqrt(np.square(rows_pn).sum(1, keepdims=True))
    units_pn: NDArray[np.float64] = rows_pn / np.where(norms_p1 > 0, norms_p1, 1)
    return units_pn


class Suspicion:
    """Watches the rounds for a trainer that harms the run."""

    def __init__(self) -> None:
        self._cosines: dict[PeerId, deque[float]] = {}
        self._has_loss_jumped = False
        self._rest_rounds = _FIRST_REST_ROUNDS
        """The number of rounds for which alarms will be ignored after the next one."""
        self._rests_until = 0
        """The first round in which an alarm is heeded again."""

    def on_loss_jump(self) -> None:
        self._has_loss_jumped = True

    def on_round(self, index: RoundIndex, cosines: Mapping[PeerId, float]) -> PeerId | None:
        """Add the cosines of the trainers that this peer can audit; return a suspect, if any."""
        # A trainer that is absent from a round is forgotten, which ends its streak.
        self._cosines = {peer: self._cosines.get(peer, deque(maxlen=_STREAK)) for peer in cosines}
        for peer, cosine in cosines.items():
            self._cosines[peer].append(cosine)
        suspects = [
            peer
            for peer, recent in self._cosines.items()
            if self._has_loss_jumped or (len(recent) == _STREAK and max(recent) < 0)
        ]
        if not suspects or index < self._rests_until:
            return None
        self._has_loss_jumped = False
        self._rests_until = index + self._rest_rounds
        self._rest_rounds = min(2 * self._rest_rounds, _MAX_REST_ROUNDS)
        return min(suspects, key=lambda peer: fmean(self._cosines[peer]))

    def on_confirmed(self) -> None:
        """Shorten the next rest after a failed audit, because there may be other cheaters."""
        self._rest_rounds = _FIRST_REST_ROUNDS
