"""A replicated state in float16 is the float32 step, rounded in the same way everywhere."""

import math
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from numpy.typing import NDArray

from psyche_p2p.common.errors import ConfigError
from psyche_p2p.config import OptimizerConfig, load_run_config
from psyche_p2p.config.load import with_changes
from psyche_p2p.model.spec.float16 import round_to, widen
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.optim.optimizer import Step
from psyche_p2p.optim.replica import STEP_COUNT, Replica
from tests.support.optim.rounds import make_replica
from tests.unit.optim.test_replica import draw_means

_HALF = OptimizerConfig(state_dtype="float16", weight_decay=0.1)
_FULL = OptimizerConfig(weight_decay=0.1)
_LARGEST = 65504
_HEAD = "lm_head.weight"
_POSITIVE_N = np.arange(0x7C00, dtype=np.uint16).view(np.float16)
"""All finite values from zero up."""


@pytest.fixture(params=[False, True], ids=["plain", "flushing"])
def _flushing(request: pytest.FixtureRequest) -> Iterator[None]:
    torch.set_flush_denormal(request.param)
    yield
    torch.set_flush_denormal(False)


def list_hard_values() -> NDArray[np.float32]:
    """Return each value of float16, each tie, the ties' neighbours, and float32's subnormals."""
    exact_n = _POSITIVE_N.astype(np.float32)
    ties_n = ((exact_n[:-1] + exact_n[1:]) / 2).view(np.uint32)
    subnormal_n = np.array([1, 0x7F_FFFF], np.uint32)
    bits_n = np.concatenate([exact_n.view(np.uint32), ties_n - 1, ties_n, ties_n + 1, subnormal_n])
    return np.concatenate([bits_n, bits_n | 0x8000_0000]).view(np.float32)


def list_floats(replica: Replica) -> list[NDArray[Any]]:
    return [array for name, array in replica.to_arrays(UNIVERSAL).items() if name != STEP_COUNT]


@pytest.mark.usefixtures("_flushing")
def test_rounding_is_that_of_ieee_754() -> None:
    values_n = list_hard_values()
    assert round_to(values_n, "float16").tobytes() == values_n.astype(np.float16).tobytes()


@pytest.mark.usefixtures("_flushing")
def test_widening_is_exact_here_and_in_a_working_copy() -> None:
    values_n = np.concatenate([_POSITIVE_N, -_POSITIVE_N])
    wide_n = widen(values_n)
    assert wide_n[1] == 2.0**-24
    assert round_to(wide_n, "float16").tobytes() == values_n.tobytes()
    assert torch.from_numpy(values_n).float().numpy().tobytes() == wide_n.tobytes()


@pytest.mark.parametrize("value", [65519.9, 65520, 1e30, math.inf])
def test_initial_weights_saturate(value: float) -> None:
    replica = make_replica(_HALF)
    values = np.full(replica.weights[_HEAD].shape, value, np.float32)
    values[0] *= -1
    replica.set_weight(_HEAD, values)
    np.testing.assert_array_equal(replica.weights[_HEAD], _LARGEST * np.sign(values))


def test_steps_and_predictions_saturate() -> None:
    replica = make_replica(_HALF)
    for seed in range(3):
        ahead = replica.look_ahead(draw_means(seed, scale=1e9), Step(1.0))
        replica.step(draw_means(seed, scale=1e9), Step(1.0))
        for array in (*list_floats(replica), *ahead.values()):
            assert np.abs(array).max() == _LARGEST


def test_step_and_prediction_are_those_of_float32_rounded_once() -> None:
    half = make_replica(_HALF)
    full = make_replica(_FULL)
    step = Step(0.01, 8, (3, 3))
    for seed in range(1, 4):
        full.load(half.to_arrays(UNIVERSAL), UNIVERSAL, seed)
        assert half.compute_roots() == full.compute_roots(), "a root ignores the dtype"
        predicted = [each.look_ahead(draw_means(seed), step).values() for each in (half, full)]
        for each in (half, full):
            each.step(draw_means(seed), step)
        for ours, exact in (
            *zip(*predicted, strict=True),
            *zip(list_floats(half), list_floats(full), strict=True),
        ):
            assert ours.tobytes() == exact.astype(np.float16).tobytes()


@pytest.mark.slow
def test_decay_below_the_last_place_survives_beside_updates() -> None:
    """Each round decays by 1e-4, a quarter of the gap between two values just below 1."""
    means = []
    for config in (_HALF, _FULL):
        replica = make_replica(config)
        replica.weights[_HEAD].fill(1)
        for seed in range(100):
            replica.step(draw_means(seed, scale=100), Step(1e-3))
        means.append(replica.weights[_HEAD].mean(dtype=np.float64))
    assert 1 - means[0] == pytest.approx(1 - means[1], rel=0.05)


@pytest.mark.parametrize(
    ("changes", "work"),
    [
        ({"optimizer.name": "adamw"}, "adamw"),
        ({"schedule.learning_rate": 1e-4}, "a learning rate below"),
        ({"model.pretrained.config": '{"model_type": "qwen3"}'}, "fine-tuning"),
    ],
)
def test_short_steps_are_refused(changes: dict[str, Any], work: str) -> None:
    with pytest.raises(ConfigError, match=f'must be "float32" for {work}'):
        with_changes(load_run_config(Path("fineweb-124m")), changes)
