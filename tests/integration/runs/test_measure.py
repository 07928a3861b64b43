"""Measuring a model's speed takes as little work as gives a typical time per sample."""

import time
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from lab.virtual.scenes import ADAMW, tiny_run

from psyche_p2p.config import LoRAConfig, load_run_config
from psyche_p2p.data.load import load_samples
from psyche_p2p.model.nn.precision import Precision
from psyche_p2p.model.spec.lora import BaseForm, BasePrecision
from psyche_p2p.model.spec.placement import Placement
from psyche_p2p.objectives.objective import Batch
from psyche_p2p.runs.creation import measure
from psyche_p2p.runs.progress import SILENT
from psyche_p2p.training.audits import precision
from psyche_p2p.training.gradients import FindEnd, GradientAccumulator
from psyche_p2p.training.state import TrainingState
from psyche_p2p.training.trainer import Trainer

MICRO_BATCH = 4
"""What a trainer of SmolLM2-135M takes on a CPU, with samples of 128 tokens."""
SMOLLM2_WEIGHTS = 135_000_000
RESIDENT = BaseForm(BasePrecision.FLOAT32, recomputes=False)


@pytest.mark.parametrize(
    ("weights", "form", "sample_s", "expected"),
    [
        pytest.param(SMOLLM2_WEIGHTS, RESIDENT, 1.6, [2], id="slow-cpu"),
        pytest.param(SMOLLM2_WEIGHTS, RESIDENT, 0.2, [2, 2, 2], id="fast-cpu"),
        pytest.param(1_000_000, RESIDENT, 0.02, [4, 4, 4], id="tiny-model"),
        pytest.param(SMOLLM2_WEIGHTS, RESIDENT._replace(resident_layers=0), 1, [4], id="offloaded"),
        pytest.param(
            SMOLLM2_WEIGHTS, RESIDENT._replace(precision=BasePrecision.STORED), 1, [4], id="cast"
        ),
    ],
)
def test_samples_of_each_timed_pass(
    monkeypatch: pytest.MonkeyPatch,
    weights: int,
    form: BaseForm,
    sample_s: float,
    expected: list[int],
) -> None:
    """A tiny model is counted as one of `weights`, on a clock that only its samples advance."""
    passes: list[int] = []
    compute = GradientAccumulator.compute

    def count_samples(
        gradients: GradientAccumulator, round_index: int, batch: Batch, find_end: FindEnd = None
    ) -> float:
        passes.append(len(batch))
        return compute(gradients, round_index, batch, find_end)

    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    monkeypatch.setattr(GradientAccumulator, "compute", count_samples)
    clock = SimpleNamespace(perf_counter=lambda: sample_s * sum(passes))
    monkeypatch.setattr(measure, "time", clock)
    monkeypatch.setattr(measure, "choose_device", lambda _: torch.device("cpu"))
    monkeypatch.setattr(measure, "count_multiplied", lambda _: weights)
    monkeypatch.setattr(measure, "choose_placement", lambda *_: Placement(form, MICRO_BATCH))
    config = tiny_run(*ADAMW, "model.max_seq_len=128", "data.sequence_length=128")
    model = config.model.model_copy(update={"lora": LoRAConfig(rank=2), "max_tier": 0})
    config = config.model_copy(update={"model": model})
    measure.measure_model(config, load_samples(config), None, SILENT)
    assert passes == expected


def test_precision_self_test_does_not_count_as_the_cost_of_every_round(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The self-test takes so long that only one round is timed, as for SmolLM2 on a CPU."""
    tests_s: list[float] = []

    def take_an_hour(*_: object) -> float:
        tests_s.append(3600.0)
        return 0.0

    clock = SimpleNamespace(perf_counter=lambda: time.perf_counter() + sum(tests_s))
    monkeypatch.setattr(measure, "time", clock)
    monkeypatch.setattr(measure, "choose_device", lambda _: torch.device("cpu"))
    monkeypatch.setattr(TrainingState, "precision", Precision.BFLOAT16)
    monkeypatch.setattr(precision, "measure_rounding", take_an_hour)
    config = tiny_run(*ADAMW)
    measured = measure.measure_model(config, load_samples(config), None, SILENT)
    assert tests_s == [3600.0]
    assert measured.encode_s < 1800


@pytest.mark.parametrize(("enough_s", "expected_s"), [(0, 1.5), (1e9, 2.0)], ids=["one", "several"])
def test_kernel_time_is_left_out_only_if_no_warm_round_was_timed(
    monkeypatch: pytest.MonkeyPatch, enough_s: float, expected_s: float
) -> None:
    """Each sample takes two seconds, a quarter of them in the kernel."""
    time_round = measure._time_round

    def take_two_seconds(trainer: Trainer, state: TrainingState, index: int) -> object:
        return time_round(trainer, state, index)._replace(sample_s=2.0)

    usages = (SimpleNamespace(user=3 * tick, system=tick) for tick in count())
    monkeypatch.setattr(measure, "os", SimpleNamespace(times=usages.__next__))
    monkeypatch.setattr(measure, "_time_round", take_two_seconds)
    monkeypatch.setattr(measure, "_ENOUGH_S", enough_s)
    monkeypatch.setattr(measure, "choose_device", lambda _: torch.device("cpu"))
    config = tiny_run(*ADAMW)
    assert measure.measure_model(config, load_samples(config), None, SILENT).sample_s == expected_s


@pytest.mark.parametrize(
    ("device", "preset", "form", "is_compiled"),
    [
        ("cuda", "nano", None, True),
        ("cuda", "nano", RESIDENT, True),
        ("cuda", "nano", RESIDENT._replace(resident_layers=0), False),
        ("cuda", "nano-mixture", None, False),
        ("mps", "nano", None, False),
        ("cpu", "nano", None, False),
    ],
)
def test_only_a_resident_dense_model_on_cuda_counts_as_compiled(
    device: str, preset: str, form: BaseForm | None, is_compiled: bool
) -> None:
    model = load_run_config(Path(preset)).model
    placement = None if form is None else Placement(form, MICRO_BATCH)
    assert measure._is_compiled(model, torch.device(device), placement) == is_compiled


def test_compilation_shortens_only_the_training_passes(monkeypatch: pytest.MonkeyPatch) -> None:
    eager = measure.Measurement("gpu", is_on_cpu=False, sample_s=1.4, step_s=1, evaluate_s=1)
    monkeypatch.setattr(measure, "choose_device", lambda _: torch.device("cpu"))
    monkeypatch.setattr(measure, "_measure", lambda *_: eager)
    monkeypatch.setattr(measure, "_is_compiled", lambda *_: True)
    config = tiny_run(*ADAMW)
    measured = measure.measure_model(config, load_samples(config), None, SILENT)
    assert (measured.sample_s, measured.step_s, measured.evaluate_s) == (1, 1, 1)
    assert "torch.compile" in measured.device
