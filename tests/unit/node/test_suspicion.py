"""The alarm: how updates deviate from each other, and which one is audited next."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from random import Random

import numpy as np
import pytest

from psyche_p2p.blobs import BlobStore
from psyche_p2p.codec import BLOCK, Quantized, Stripe, VectorLayout, cut_stripes, quantize
from psyche_p2p.common.ids import PeerId, RoundIndex, Tier
from psyche_p2p.node.jobs.suspicion import Suspicion, measure_deviations, measure_round
from psyche_p2p.wire import AttestedBlob
from psyche_p2p.wire.records import ClosedRound, Group
from tests.support.blobs.builders import BITS, MODEL, ORIGIN, make_stripes, seal_stripes
from tests.support.coordinator.world import identity, make_config

CONFIG = make_config().model_copy(update={"model": MODEL})
ME, *OTHERS, SABOTEUR = (identity(index).peer_id for index in range(1, 5))
DECOY = OTHERS[0]
STRIPES = list(cut_stripes({0: VectorLayout({"table": (8 * 4096, 4)})}))
SHAPE = (len(STRIPES), STRIPES[0].count_blocks(0), BLOCK)


def store_round(store: BlobStore, shards: int, tier: int) -> ClosedRound:
    """Store equal updates, but for the saboteur's negated one; its tier is 0, the others' this."""
    accepted = []
    for peer in (ME, *OTHERS, SABOTEUR):
        own = Tier(0 if peer == SABOTEUR else tier)
        stripes = make_stripes(shards=shards)
        sign = -1 if peer == SABOTEUR else 1
        parts = [
            replace(part, codes_b=part.codes_b[:count], integers_bk=sign * part.integers_bk[:count])
            for part, small in zip(stripes, make_stripes(tier=own, shards=shards), strict=True)
            for count in [len(small.codes_b)]
        ]
        origin = replace(ORIGIN, producer=peer, tier=own)
        sealed, pieces = seal_stripes(parts, origin, shards=shards)
        for piece in pieces[1:]:  # we reduce the last shard only
            store.add(piece)
        assert origin.batch is not None
        accepted.append(
            AttestedBlob(origin.batch, peer, store.add(sealed), sealed.header.payload_hash)
        )
    groups = (Group(tuple(OTHERS)), Group((ME, SABOTEUR))) if shards > 1 else ()
    return ClosedRound(ORIGIN.round, 0, 1, BITS, tuple(accepted), groups=groups)


@pytest.mark.parametrize(("shards", "tier"), [(1, 0), (1, 1), (2, 0), (2, 1)])
def test_negated_update_deviates(tmp_path: Path, shards: int, tier: int) -> None:
    store = BlobStore.open(tmp_path, 1 << 30)
    closed = store_round(store, shards, tier)
    deviations = measure_round(CONFIG, store, closed, closed, ME, Random(0))
    assert deviations.pop(SABOTEUR)[0] == pytest.approx(2)
    assert np.array([*deviations.values()]) == pytest.approx(0, abs=1e-4)


def test_missing_update_does_not_hide_another_trainers_forgery(tmp_path: Path) -> None:
    store = BlobStore.open(tmp_path, 1 << 30)
    closed = store_round(store, 2, 0)
    store.folders.blob(closed.accepted[1].blob_hash).unlink()
    assert measure_round(CONFIG, store, closed, None, ME, Random(0))[SABOTEUR][0] > 0.99


def test_lone_update_and_peer_without_a_shard_have_no_deviations(tmp_path: Path) -> None:
    store = BlobStore.open(tmp_path, 1 << 30)
    closed = store_round(store, 2, 0)
    lone = replace(closed, accepted=closed.accepted[:1])
    assert measure_round(CONFIG, store, lone, None, ME, Random(0)) == {}
    assert measure_round(CONFIG, store, closed, None, identity(9).peer_id, Random(0)) == {}


def draw_round(seed: int, batches: tuple[int, ...] = (4,) * 4) -> np.ndarray:
    """Return honest updates: a direction that all rounds share, and each batch's noise."""
    direction = np.random.default_rng(0).standard_normal(SHAPE, np.float32)
    rng = np.random.default_rng(seed)
    return np.stack(
        [direction + rng.standard_normal(SHAPE, np.float32) * 4 / b**0.5 for b in batches]
    )


def measure(
    now: np.ndarray, before: np.ndarray, batches: tuple[int, ...] = (4,) * 4, secret: int = 0
) -> np.ndarray:
    def make_reader(values: np.ndarray) -> Callable[[Stripe], Quantized]:
        return lambda stripe: quantize(values[stripe.index], stripe.count_values(0), 2)

    samples = dict(zip((ME, *OTHERS, SABOTEUR), batches, strict=True))
    current = dict(zip(samples, map(make_reader, now), strict=True))
    previous = dict(zip(samples, map(make_reader, before), strict=True))
    deviations = measure_deviations(STRIPES, samples, current, previous, Random(secret))
    return np.array([*deviations.values()])


@pytest.mark.parametrize("batches", [(64, 1, 1, 1), (64, 64, 64, 1)])
def test_unequal_batches_do_not_deviate(batches: tuple[int, ...]) -> None:
    assert measure(draw_round(1, batches), draw_round(2, batches), batches).max() < 0.05


def test_helper_does_not_deviate_for_the_neurons_that_it_leaves_out() -> None:
    batches = (64,) * 4
    now = draw_round(1, batches)
    before = draw_round(2, batches)
    now[-1, ..., 64:] = 0
    before[-1, ..., :-64] = 0
    assert measure(now, before, batches).max() < 0.1


def test_push_beside_honest_work_repeats_the_previous_round() -> None:
    now = draw_round(1)
    before = draw_round(2)
    push = np.random.default_rng(3).normal(0, 3, SHAPE)
    now[-1] += push
    before[-1] += push
    deviations_ps = measure(now, before)
    assert deviations_ps[:-1].max() < 0.05 < 0.1 < deviations_ps[-1, 1:].min()


@pytest.mark.slow
def test_no_stripe_is_safe_to_forge() -> None:
    before = draw_round(2)
    for stripe in STRIPES:
        now = draw_round(1)
        now[-1, stripe.index] *= -1
        assert any(measure(now, before, secret=secret)[-1, 0] > 0.1 for secret in range(64))


def watch(suspicion: Suspicion, rounds: range, odd: dict[PeerId, float]) -> dict[int, PeerId]:
    """Return the suspects by the round of their alarm, while some trainers deviate steadily."""
    deviations = {peer: np.array([odd.get(peer, 0), 0, 0]) for peer in (ME, *OTHERS, SABOTEUR)}
    suspects = {}
    for index in rounds:
        suspicion.on_round(RoundIndex(index), deviations)
        if found := suspicion.take_suspect(RoundIndex(index), deviations):
            suspects[index] = found[0]
    return suspects


@pytest.fixture
def calm() -> Suspicion:
    """An alarm that has seen twenty honest rounds."""
    suspicion = Suspicion()
    assert watch(suspicion, range(20), {}) == {}
    return suspicion


@pytest.mark.parametrize(("deviation", "first"), [(0.4, 20), (0.11, 24), (0.04, None)])
def test_grosser_forgery_is_noticed_sooner(
    calm: Suspicion, deviation: float, first: int | None
) -> None:
    assert min(watch(calm, range(20, 60), {SABOTEUR: deviation}), default=None) == first


def test_pair_is_not_suspected_as_its_noise_grows_but_for_a_lasting_deviation() -> None:
    suspicion = Suspicion()
    honest = [0.05, -0.05] * 8 + [0.5, 0.4, -0.3, -0.4]
    suspects = {}
    for index, deviation in enumerate([*honest, *[0.8] * 3]):
        deviations = {SABOTEUR: np.full(3, deviation), ME: np.full(3, -deviation)}
        suspicion.on_round(RoundIndex(index), deviations)
        if found := suspicion.take_suspect(RoundIndex(index), deviations):
            suspects[index] = found[0]
    assert suspects == {len(honest) + 2: SABOTEUR}


def test_decoy_costs_few_audits_and_silences_no_alarm(calm: Suspicion) -> None:
    assert len(watch(calm, range(20, 200), {DECOY: 0.18})) == 3
    assert watch(calm, range(200, 202), {DECOY: 0.18, SABOTEUR: 0.18}) == {201: SABOTEUR}
    assert watch(calm, range(202, 204), {DECOY: 0.4}) == {203: DECOY}


def test_waiting_alarm_keeps_the_round_that_deviated(calm: Suspicion) -> None:
    for index, deviation in enumerate((0.1, 0.4, *[0.0] * 20), start=20):
        calm.on_round(RoundIndex(index), {SABOTEUR: np.full(3, deviation)})
    assert calm.take_suspect(RoundIndex(41), [SABOTEUR]) == (SABOTEUR, 21)


def test_loss_jumps_audit_the_most_deviating_trainer_ever_more_rarely(calm: Suspicion) -> None:
    suspects: dict[int, PeerId] = {}
    for index in range(20, 100):
        calm.on_loss_jump()
        suspects |= watch(calm, range(index, index + 1), {SABOTEUR: 0.01})
    assert suspects == dict.fromkeys((20, 28, 44, 76), SABOTEUR)
