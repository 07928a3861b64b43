"""Teacher targets: exact top-k logits, for any micro-batch size."""

from unittest import mock

import pytest
import torch

from psyche_p2p.annotators import targets as targets_module
from psyche_p2p.annotators.targets import make_targets
from psyche_p2p.common.ids import Tier
from psyche_p2p.config import DistillationConfig
from psyche_p2p.model.nn.feed_forward import SuffixGate
from psyche_p2p.model.nn.transformer import initial_model
from tests.support.model.configs import tiny_config

CONFIG = tiny_config()
MODEL = initial_model(CONFIG, seed=3)


def tokens(samples: int = 4, length: int = 17) -> torch.Tensor:
    generator = torch.Generator().manual_seed(samples)
    return torch.randint(CONFIG.vocab_size, (samples, length), generator=generator)


def test_targets_match_the_softmax_of_the_top_k_logits() -> None:
    settings = DistillationConfig(top_k=6)
    with mock.patch.object(targets_module, "_POSITIONS_AT_ONCE", 10):
        targets = make_targets(MODEL, tokens(), settings)
    expected = MODEL(tokens()[:, :-1]).softmax(dim=2)
    assert targets.shape == (4, 16, 6)
    assert bool((targets.indices_btk.diff(dim=2) > 0).all())
    found = (targets.logits_btk - targets.logsumexp_bt.unsqueeze(2)).exp()
    torch.testing.assert_close(found, expected.gather(2, targets.indices_btk))
    torch.testing.assert_close(found.sum(dim=2), expected.topk(6, dim=2).values.sum(dim=2))
    assert targets.logits_btk.max().item() == 0
    mass_bt = found.sum(dim=2)
    assert targets.mean_top_mass(tokens()) == pytest.approx(mass_bt.mean().item(), rel=1e-5)
    prompted = torch.cat([~tokens()[:, :13], tokens()[:, 13:]], dim=1)
    assert targets.mean_top_mass(prompted) == pytest.approx(mass_bt[:, 12:].mean().item(), rel=1e-5)
    assert targets.mean_top_mass(~tokens()) == 0


def test_distance_is_a_lower_bound_on_the_relative_error() -> None:
    """The bound is tight when top-k covers the whole vocabulary."""
    models = MODEL, initial_model(CONFIG, seed=4)
    ours, theirs = (model(tokens()[:, :-1]).detach().softmax(dim=2) for model in models)
    for top_k in (6, CONFIG.vocab_size):
        settings = DistillationConfig(top_k=top_k)
        first, other = (make_targets(model, tokens(), settings) for model in models)
        expected = float((ours - theirs).norm() / theirs.topk(top_k).values.norm())
        assert 0 < first.measure_distance(other) <= expected + 1e-5
        assert first.measure_distance(first) == 0
    assert first.measure_distance(other) == pytest.approx(expected, rel=1e-4)


def test_micro_batches_change_nothing() -> None:
    settings = DistillationConfig(top_k=6)
    whole, parts = (make_targets(MODEL, tokens(5), settings, micro_batch=size) for size in (5, 2))
    assert torch.equal(whole.indices_btk, parts.indices_btk)
    torch.testing.assert_close(whole.logits_btk, parts.logits_btk)
    torch.testing.assert_close(whole.logsumexp_bt, parts.logsumexp_bt)


def test_closed_gate_gives_the_targets_of_the_smaller_tier() -> None:
    model, settings = initial_model(CONFIG, seed=3), DistillationConfig(top_k=6)
    small = make_targets(initial_model(CONFIG, 3, Tier(1)), tokens(), settings)
    model.suffix_gate = SuffixGate(CONFIG.intermediate_size >> 1, 0.0)
    gated = make_targets(model, tokens(), settings)
    assert torch.equal(gated.logits_btk, small.logits_btk)


def test_targets_round_trip_through_arrays() -> None:
    targets = make_targets(MODEL, tokens(), DistillationConfig(top_k=6))
    again = targets.from_arrays(*targets.to_arrays(), torch.device("cpu"))
    assert torch.equal(again.indices_btk, targets.indices_btk)
    assert torch.equal(again.logits_btk, targets.logits_btk)
    assert torch.equal(again.logsumexp_bt, targets.logsumexp_bt)
