"""The alarm: which update to audit next, and at full speed. It excludes no trainer.

Honest updates are noisy estimates of one direction. An update *deviates* by how much less than the
others it agrees with its round, and by how much more it repeats the previous round's mean or its
trainer's previous update. A CUSUM test (E. S. Page, 1954) adds up each trainer's deviations, so a
gross forgery raises the alarm at once, and a subtle one after some rounds.

The thresholds are calibrated on honest runs (docs/internals/decisions.md, "Audits").

Shape suffixes: p and q update, n value, s signal, b block, k value in a block.
"""

from collections import Counter, deque
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from random import Random
from statistics import median
from typing import TypeAlias

import numpy as np
from numpy.typing import NDArray

from psyche_p2p.blobs import BlobError, BlobStore
from psyche_p2p.codec import BLOCK, Quantized, Stripe
from psyche_p2p.common.errors import StorageError
from psyche_p2p.common.ids import PeerId, RoundIndex
from psyche_p2p.config import RunConfig
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.optim.aggregation import list_stripes
from psyche_p2p.training.ipc.rounds import read_stripe
from psyche_p2p.wire.records import ClosedRound

Floats: TypeAlias = NDArray[np.floating]
Readers: TypeAlias = Mapping[PeerId, Callable[[Stripe], Quantized]]
"""For each trainer of a round, a function that decodes one stripe of its update."""
_SIGNALS = 3
_MAX_BLOCKS = 64
"""The most blocks of a stripe that are compared."""
_MAX_STRIPES = 4
_MOST_UNCONFIRMED = 0.1
"""A larger deviation in one stripe is measured again in several, because a stripe of rare tokens
is mostly noise. Its values are small, so the other stripes then outweigh it.
"""
_LEAST_NOISE = 0.05
_MOST_NOISE = 0.25
"""The bounds on the estimated standard deviation of honest deviations. It falls as models and
batches grow. The upper bound keeps attackers from hiding in noise of their own.
"""
_NOISE_ROUNDS = 16
_PAIR_MARGIN = 2
"""The margin on the noise of two trainers. Each is compared with a single noisy update instead of a
median, so noise that grows faster than its estimate, as early in a run, would raise false alarms.
"""
_THRESHOLD = 5.0
"""The evidence that raises an alarm, in standard deviations."""
_FIRST_REST_ROUNDS = 8
_MAX_REST_ROUNDS = 256


def measure_round(
    config: RunConfig,
    store: BlobStore,
    closed: ClosedRound,
    previous: ClosedRound | None,
    me: PeerId,
    secret: Random,
) -> dict[PeerId, Floats]:
    """Return the deviations of a round's accepted updates, in the stripes that this peer holds."""

    def open_round(of: ClosedRound | None) -> Readers:
        if of is None or of.shard_count != closed.shard_count:  # its stripes were cut differently
            return {}
        return {blob.trainer: partial(read_stripe, store, blob.blob_hash) for blob in of.accepted}

    # Stripes are dealt to the shards in turn, and a reducer has only its own shard's.
    held = [
        stripe
        for stripe in list_stripes(config.model, closed.shard_count)
        if not closed.groups or me in closed.groups[stripe.index % closed.shard_count].seats
    ]
    samples = {blob.trainer: blob.samples for blob in closed.accepted}
    return measure_deviations(held, samples, open_round(closed), open_round(previous), secret)


def measure_deviations(
    stripes: Sequence[Stripe],
    samples: Mapping[PeerId, int],
    current: Readers,
    previous: Readers,
    secret: Random,
) -> dict[PeerId, Floats]:
    """Return each trainer's deviation in each signal; nothing if there is nothing to compare.

    Stripes and blocks are drawn in secret, or a cheater would leave those honest.
    """
    if len(samples) < 2 or not stripes:
        return {}
    samples_p = np.array([*samples.values()], np.float64)
    drawn = secret.sample(stripes, min(len(stripes), _MAX_STRIPES))
    now = []
    before = []
    for stripe in drawn:
        count = stripe.count_blocks(UNIVERSAL)
        blocks_b = np.array(secret.sample(range(count), min(count, _MAX_BLOCKS)))
        now.append(_read_blocks(current, samples, stripe, blocks_b))
        before.append(_read_blocks(previous, samples, stripe, blocks_b))
        if stripe in (drawn[0], drawn[-1]):
            deviations_ps = _compare(np.hstack(now), np.hstack(before), samples_p)
            if deviations_ps.max() <= _MOST_UNCONFIRMED:
                break
    return dict(zip(samples, deviations_ps, strict=True))


def _read_blocks(
    readers: Readers, trainers: Collection[PeerId], stripe: Stripe, blocks_b: NDArray[np.int64]
) -> Floats:
    """Return some blocks of each trainer's update, with zeros for those that it lacks."""
    values_pbk = np.zeros((len(trainers), len(blocks_b), BLOCK), np.float32)
    for values_bk, trainer in zip(values_pbk, trainers, strict=True):
        if trainer in readers:
            with suppress(StorageError, BlobError):  # a withheld piece must not hide the others
                part = readers[trainer](stripe)
                is_held_b = blocks_b < len(part.codes_b)
                held_b = blocks_b[is_held_b]
                chosen = Quantized(part.bits, part.codes_b[held_b], part.integers_bk[held_b])
                values_bk[is_held_b] = chosen.expand()
    return values_pbk.reshape(len(trainers), -1)


def _compare(now_pn: Floats, before_pn: Floats, samples_p: Floats) -> Floats:
    now_pn = _normalize(now_pn)
    before_pn = _normalize(before_pn)
    with_others_p = _compute_cosines(now_pn, now_pn.sum(0) - now_pn)
    with_mean_p = _compute_cosines(now_pn, np.broadcast_to(before_pn.sum(0), now_pn.shape))
    with_own_p = _compute_cosines(now_pn, before_pn)
    # An update's signal-to-noise ratio grows with the square root of its batch.
    signal_p = np.sqrt(samples_p)
    # Two updates have the same cosine with each other, so only its sign tells anything.
    expected_p = _expect_least(with_others_p, signal_p) if len(samples_p) > 2 else 0
    deviations = [
        np.fmax(expected_p, 0) - with_others_p,
        with_mean_p + _expect_least(-with_mean_p, signal_p),
        with_own_p + _expect_least(-with_own_p, signal_p**2),
    ]
    deviations_ps: Floats = np.nan_to_num(np.stack(deviations, axis=1))
    return deviations_ps


def _normalize(rows_pn: Floats) -> Floats:
    norms_p1 = np.sqrt(np.vecdot(rows_pn, rows_pn))[:, None]
    return np.asarray(rows_pn / np.where(norms_p1 > 0, norms_p1, 1))


def _compute_cosines(first_pn: Floats, second_pn: Floats) -> Floats:
    """Return the rows' cosines over the values that both have; NaN if those are too few.

    Slices, helpers and experts leave parts of the model untrained, which is no disagreement.
    """
    cosines_p = np.full(len(first_pn), np.nan)
    for index, (first_n, second_n) in enumerate(zip(first_pn, second_pn, strict=True)):
        mask_n = (first_n * second_n != 0).astype(np.float32)
        squares = float(first_n * mask_n @ first_n) * float(second_n * mask_n @ second_n)
        if squares and mask_n.sum() >= BLOCK:
            cosines_p[index] = float(first_n @ second_n) / squares**0.5
    return cosines_p


def _expect_least(cosines_p: Floats, signal_p: Floats) -> Floats:
    """Return the lowest cosine that each update should have, by the median of the others.

    Cosines are proportional to the signal while noise dominates, and equal once it does not.
    """
    least_pq = np.minimum(cosines_p, cosines_p * signal_p[:, None] / signal_p)
    np.fill_diagonal(least_pq, np.nan)
    known = (least_q[~np.isnan(least_q)].tolist() for least_q in least_pq)
    return np.array([median(least_q) if least_q else np.nan for least_q in known])


@dataclass(slots=True)
class _Evidence:
    """A trainer's sums of deviations, and the round that has added most to them."""

    sums_s: Floats
    worst: tuple[float, RoundIndex]


class Suspicion:
    """Watches the rounds for a trainer that harms the run."""

    def __init__(self) -> None:
        self._latest: Mapping[PeerId, Floats] = {}
        self._changes = deque([np.full(_SIGNALS, _MOST_NOISE)], maxlen=_NOISE_ROUNDS)
        """The median change of the deviations in each recent round, after a first guess."""
        self._evidence: dict[PeerId, _Evidence] = {}
        self._alarms: Counter[PeerId] = Counter()
        self._has_loss_jumped = False
        self._rest_rounds = _FIRST_REST_ROUNDS
        self._rests_until = 0
        """The first round in which a jump of the loss is heeded again."""

    def on_loss_jump(self) -> None:
        self._has_loss_jumped = True

    def on_round(self, index: RoundIndex, deviations: Mapping[PeerId, Floats]) -> None:
        """Add a round's deviations to the evidence against their trainers."""
        margin = _PAIR_MARGIN if len(deviations) == 2 else 1
        noise_s = np.clip(margin * np.mean(self._changes, axis=0), _LEAST_NOISE, _MOST_NOISE)
        for peer, deviations_s in deviations.items():
            # Each alarm allows its trainer one more standard deviation. So an unusual but honest
            # trainer costs few audits, and a decoy hides neither others nor a grosser forgery.
            excess_s = deviations_s / noise_s - (1 + self._alarms[peer])
            worst = float(excess_s.max()), index
            evidence = self._evidence.get(peer)
            if evidence is None or not evidence.sums_s.any():
                evidence = _Evidence(np.zeros(_SIGNALS), worst)
                self._evidence[peer] = evidence
            if evidence.sums_s.max() > _THRESHOLD:  # it must not fade while its audit waits
                excess_s = np.maximum(excess_s, 0)
            evidence.sums_s = np.maximum(evidence.sums_s + excess_s, 0)
            evidence.worst = max(evidence.worst, worst)
        # A steady cheater adds nothing to the changes, whose median is 0.95 standard deviations.
        if stayed := deviations.keys() & self._latest.keys():
            changes = [abs(deviations[peer] - self._latest[peer]) for peer in stayed]
            self._changes.append(np.median(changes, axis=0))
        self._latest = deviations

    def take_suspect(
        self, index: RoundIndex, auditable: Collection[PeerId]
    ) -> tuple[PeerId, RoundIndex] | None:
        """Return the trainer and the round to audit after round `index`, if there is an alarm."""
        ranked = [
            (evidence.sums_s.max(), evidence.worst, peer)
            for peer, evidence in self._evidence.items()
            if peer in auditable
        ]
        if not ranked:
            return None
        total, (_, worst_round), peer = max(ranked)
        if total > _THRESHOLD:
            self._alarms[peer] += 1
        elif self._has_loss_jumped and index >= self._rests_until:
            self._rests_until = index + self._rest_rounds
            self._rest_rounds = min(2 * self._rest_rounds, _MAX_REST_ROUNDS)
        else:
            return None
        self._has_loss_jumped = False
        del self._evidence[peer]
        return peer, worst_round

    def get_evidence(self, peer: PeerId) -> float:
        """Return the evidence against a trainer, in standard deviations."""
        return float(self._evidence[peer].sums_s.max()) if peer in self._evidence else 0.0

    def on_confirmed(self) -> None:
        """Begin again after a failed audit: a cheater also makes honest students deviate."""
        self._evidence.clear()
        self._rest_rounds = _FIRST_REST_ROUNDS
