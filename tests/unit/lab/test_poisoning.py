"""Poisoned updates are well-formed and differ from the honest update."""

from __future__ import annotations

import numpy as np
import pytest
from lab.attacks.catalogue import POISONING, Attack
from lab.attacks.poisoning import POISONING_ATTACKS, evade_gradient_test

from psyche_p2p.codec import SignUpdate, VectorLayout, decode_signs, encode_signs
from psyche_p2p.ids import Tier
from psyche_p2p.optim import aggregation as counting
from psyche_p2p.optim.reputation import GradientSignSample
from tests.support.optim.rounds import MODEL, make_contributions, make_layout

PUSHED = {
    "embedding": "model.embed_tokens.weight",
    "one-matrix": "model.layers.1.self_attn.o_proj.weight",
    "norms": "model.norm.weight",
}
NAMES = [attack.value for attack in POISONING]
COVERED = [name for name in NAMES if name.startswith("covered-")]
ADDING = ("flood", "slow-drift")
LAYOUT = VectorLayout.of(dict(zip(PUSHED.values(), [(40, 16), (16, 16), (2000,)], strict=True)))


def make_update(seed: int) -> SignUpdate:
    generator = np.random.default_rng(seed)
    positions = np.sort(generator.choice(LAYOUT.size, 200, replace=False))
    return SignUpdate(positions, generator.random(200) < 1 / 2)


def poison(name: str) -> tuple[SignUpdate, SignUpdate]:
    """Return an honest update and its poisoned version after a codec round trip."""
    honest, others = make_update(0), [make_update(1), make_update(2)]
    poisoned = POISONING_ATTACKS[Attack(name)](honest, others, LAYOUT)
    read = decode_signs(encode_signs(poisoned, LAYOUT.size), LAYOUT.size)
    assert np.array_equal(read.positions, poisoned.positions)
    return honest, read


@pytest.mark.parametrize(
    "name", sorted({*NAMES} - {*PUSHED, *COVERED, *ADDING, "half-down", "mostly-down", "reports"})
)
def test_poisoned_update_is_well_formed_and_no_denser_than_the_honest_one(name: str) -> None:
    honest, poisoned = poison(name)
    assert 0.9 * len(honest) < len(poisoned) <= len(honest)
    same = np.intersect1d(
        2 * poisoned.positions + poisoned.down, 2 * honest.positions + honest.down
    )
    assert len(same) < 0.7 * len(honest)


def test_half_down_keeps_every_second_sign() -> None:
    honest, poisoned = poison("half-down")
    assert np.array_equal(poisoned.positions, honest.positions)
    assert np.array_equal(poisoned.down[::2], honest.down[::2])
    assert poisoned.down[1::2].all()


def test_mostly_down_is_honest_at_shared_positions() -> None:
    honest, poisoned = poison("mostly-down")
    is_seen = np.isin(honest.positions, [make_update(1).positions, make_update(2).positions])
    assert np.array_equal(poisoned.positions, honest.positions)
    assert np.array_equal(poisoned.down[is_seen], honest.down[is_seen])
    assert poisoned.down[~is_seen].mean() == pytest.approx(7 / 8, abs=0.05)


@pytest.mark.parametrize("name", PUSHED)
def test_tensor_attack_poisons_only_its_tensor(name: str) -> None:
    honest, poisoned = poison(name)
    for tensor, part in LAYOUT.parts.items():
        forged, true = poisoned.on(part), honest.on(part)
        if tensor == PUSHED[name]:
            assert forged.down.sum() == part.stop - part.start
        else:
            assert np.array_equal(forged.positions, true.positions)
            assert np.array_equal(forged.down, true.down)


def test_attacker_that_knows_the_samples_just_passes_every_judge() -> None:
    update, downhill_2n = make_update(0), np.zeros((2, LAYOUT.size), np.int8)
    downhill_2n[0, update.positions] = -update.values
    samples = [
        GradientSignSample(0, 1, downhill_2n),
        GradientSignSample(1, 3, downhill_2n[:, 1::3]),
    ]
    evading, signs_n = evade_gradient_test(update, samples, LAYOUT), np.zeros(LAYOUT.size, np.int8)
    signs_n[evading.positions] = evading.values
    assert min(sample.count_gains(0, signs_n)[0] for sample in samples) in (0, 1)


@pytest.mark.slow
@pytest.mark.parametrize("name", COVERED)
def test_covered_attack_passes_every_filter_but_the_spectral_norm(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    honest, *others = make_contributions([0, 0, 0], seed=1)
    poisoned = POISONING_ATTACKS[Attack(name)](
        honest.signs, [other.signs for other in others], make_layout(0)
    )
    exclusive = np.setdiff1d(
        poisoned.positions, np.concatenate([other.signs.positions for other in others])
    )
    assert len(exclusive) > len(poisoned) / (5 if name == "covered-fainter" else 4)
    contributions = [counting.Contribution(Tier(0), poisoned), *others]
    counter = counting.SignAggregator(MODEL, Tier(0))
    assert counter.aggregate(contributions).included[0] is (name != "covered-pair")
    monkeypatch.setattr(counting, "SPECTRAL_MARGIN", 100)
    assert all(counter.aggregate(contributions).included)
