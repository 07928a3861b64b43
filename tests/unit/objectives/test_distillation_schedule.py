"""The ramps: exact at both ends, replaced by the synergy keys, the same for gate and KD."""

from itertools import pairwise
from typing import Any

import pytest

from psyche_p2p.config import DistillationConfig, SuffixGateConfig, SynergyConfig
from psyche_p2p.coordinator.state.schedule import (
    compute_distillation_beta,
    compute_gate_openness,
    needs_targets,
)
from psyche_p2p.model.nn.feed_forward import SuffixGate, compute_gate
from tests.support.model.configs import tiny_config
from tests.support.node.builders import make_config

MODEL = tiny_config()


def gate_of(config: DistillationConfig, index: int) -> SuffixGate | None:
    run = make_config().model_copy(update={"distillation": config, "model": MODEL})
    return compute_gate(run, index)


def settings(gate: dict[str, Any] | None = None, **changes: Any) -> DistillationConfig:
    suffix_gate = SuffixGateConfig(**{"enabled": True, **(gate or {})})
    return DistillationConfig(**{"enabled": True, "suffix_gate": suffix_gate, **changes})


def test_ramp_is_exact_at_its_ends_and_monotonic() -> None:
    gate = settings({"start_round": 10, "warmup_rounds": 40})
    heights = [compute_gate_openness(gate, index) for index in range(60)]
    assert heights[:11] == [0.0] * 11
    assert heights[50:] == [1.0] * 10
    assert all(low < high for low, high in pairwise(heights[10:51]))
    assert heights[30] == pytest.approx(0.5)


def test_ramp_without_warmup_is_a_step() -> None:
    late = settings(beta_max=1.0, start_round=3)
    assert [compute_distillation_beta(late, index) for index in range(5)] == [0, 0, 0, 1, 1]
    assert gate_of(settings(), 0) is None
    assert compute_distillation_beta(settings(), 0) == 0.2


def test_disabled_distillation_has_no_beta_targets_or_gate() -> None:
    assert compute_distillation_beta(DistillationConfig(), 1000) == 0
    assert not needs_targets(DistillationConfig(), 1000)
    assert gate_of(DistillationConfig(), 0) is None


def test_gate_and_beta_have_independent_schedules() -> None:
    config = settings(
        {"start_round": 4, "warmup_rounds": 10, "prefix_tier": 2}, start_round=20, warmup_rounds=10
    )
    prefix = MODEL.intermediate_size >> 2
    assert gate_of(config, 4) == SuffixGate(prefix, 0.0)
    assert gate_of(config, 9) == SuffixGate(prefix, 0.5)
    assert gate_of(config, 14) is None
    assert compute_distillation_beta(config, 25) == pytest.approx(0.1)


def test_synergy_keys_override_and_couple_both_schedules() -> None:
    config = settings(
        {"start_round": 1, "warmup_rounds": 1},
        start_round=2,
        warmup_rounds=2,
        synergy=SynergyConfig(phase_a_rounds=200, ramp_rounds=500),
    )
    for index in (0, 3, 199, 200):
        assert gate_of(config, index) == SuffixGate(MODEL.intermediate_size >> 1, 0.0)
        assert compute_distillation_beta(config, index) == 0
        assert not needs_targets(config, index)
    for index in (201, 450, 699):
        gate = gate_of(config, index)
        assert gate is not None
        assert gate.openness == pytest.approx((index - 200) / 500)
        assert compute_distillation_beta(config, index) == pytest.approx(0.2 * gate.openness)
        assert needs_targets(config, index)
    assert gate_of(config, 700) is None
    assert compute_distillation_beta(config, 700) == 0.2
