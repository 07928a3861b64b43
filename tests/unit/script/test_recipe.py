"""The settings that scripts must share, and the one line that names a difference."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
import torch
from torch import nn

import psyche_p2p
from psyche_p2p.common.errors import ConfigError, LocalError
from psyche_p2p.node.reporting import run_event
from psyche_p2p.observe.units import find_units
from psyche_p2p.script.parts import Data
from psyche_p2p.script.recipe import Recipe, Schedule, read_recipe

pytestmark = pytest.mark.slow  # torch's optimizers import its compiler


def make_model(seed: int = 0, width: int = 4) -> nn.Module:
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(2, 4).requires_grad_(False), nn.Linear(4, width))
    model.register_parameter("scale", nn.Parameter(torch.tensor(1.0)))
    return model


def describe(
    model: nn.Module, schedule: str = "linear", warmup: float = 0.1, **adamw: Any
) -> Recipe:
    optimizer = torch.optim.AdamW(model.parameters(), **adamw)
    data = Data(8, 10, "0" * 64)
    return read_recipe(model, optimizer, Schedule(schedule, warmup, 0.0), 1.0, {"seed": 0}, data)


def test_displays_count_the_steps_of_a_script_and_not_its_nominal_tokens() -> None:
    found = run_event(describe(make_model()).configure(70))
    assert find_units(found).show_work(found.total_tokens) == "70 steps"


def test_precision_initial_weights_and_steps_may_differ() -> None:
    other = make_model().bfloat16()
    nn.init.zeros_(other.get_parameter("1.weight"))
    describe(other).require_same(describe(make_model()).configure(70))


def test_fp16_joins_bf16_though_it_rounds_other_weights() -> None:
    def load(dtype: torch.dtype) -> Recipe:
        model = make_model()
        model.get_parameter("0.bias").copy_(torch.tensor([1e-7, -1e-9, 3e-6, 0.5]))
        return describe(model.to(dtype))

    load(torch.float16).require_same(load(torch.bfloat16).configure(70))


def test_launchers_need_one_seed_but_a_notebook_has_none(monkeypatch: pytest.MonkeyPatch) -> None:
    notebook = describe(make_model())
    monkeypatch.setenv("PSYCHE_SEED", "7")
    run = describe(make_model()).configure(70)
    notebook.require_same(run)
    monkeypatch.setenv("PSYCHE_SEED", "0")
    with pytest.raises(ConfigError, match="launch --seed is 0 in this script, 7 in the run"):
        describe(make_model()).require_same(run)


def test_run_has_a_weight_decay_for_each_tensor() -> None:
    with pytest.raises(ConfigError, match="tensor_decays"):
        replace(describe(make_model()), decays={"scale": 0.1}).configure(70)


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (
            lambda: describe(make_model(width=5)),
            r"trains 1\.bias \[5\], where the run has 1\.bias \[4\]",
        ),
        (lambda: describe(make_model().requires_grad_()), r"trains 0\.bias \[4\], where"),
        (lambda: describe(make_model(seed=1)), "frozen weights are not the run's"),
        (
            lambda: describe(make_model(), lr=0.1),
            r"learning_rate is 0\.1 in this script, 0\.001 in",
        ),
        (lambda: describe(make_model(), betas=(0.9, 0.9)), r"adam_beta2 is 0\.9 in this script"),
        (lambda: describe(make_model(), weight_decay=0.5), r"weight_decay of 1\.bias .* is 0\.5"),
        (lambda: describe(make_model(), "cosine"), "the schedule is cosine in this script"),
        (
            lambda: replace(describe(make_model()), settings={"seed": 0, "beta": 0.2}),
            r"beta is 0\.2 in this script, not set in the run",
        ),
        (
            lambda: describe(make_model(), warmup=8),
            "warmup_steps is 8 in this script, 7 in the run",
        ),
    ],
)
def test_difference_is_named(make: Callable[[], Recipe], message: str) -> None:
    with pytest.raises(LocalError, match=message) as caught:
        make().require_same(describe(make_model()).configure(70))
    assert "\n" not in str(caught.value)


def test_what_peers_cannot_replicate_is_refused_by_name() -> None:
    model = make_model()
    weights = [model.get_parameter(name) for name in ("1.weight", "1.bias")]
    scheduled = torch.optim.AdamW(weights)
    torch.optim.lr_scheduler.StepLR(scheduled, 3)
    for optimizer, schedule, message in (
        (torch.optim.SGD(weights), "linear", "the optimizer SGD"),
        (torch.optim.Adam(weights, weight_decay=0.1), "linear", "the optimizer Adam"),
        (torch.optim.AdamW(weights, amsgrad=True), "linear", "AdamW's amsgrad"),
        (torch.optim.AdamW([{"params": w, "lr": w.ndim} for w in weights]), "linear", "AdamW's lr"),
        (torch.optim.AdamW(weights), "polynomial", "schedule 'polynomial'"),
        (scheduled, "linear", "a scheduler object"),
    ):
        with pytest.raises(ConfigError, match=message):
            psyche_p2p.Optimizer(
                model, optimizer, psyche_p2p.Sampler(range(9), 2), steps=9, schedule=schedule
            )


def test_package_exports_its_api_lazily() -> None:
    program = "import sys, psyche_p2p; assert not {'torch', 'grpc'} & set(sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True)
    assert all(getattr(psyche_p2p, name).__doc__ for name in psyche_p2p.__all__)
    assert all(callable(getattr(psyche_p2p, name)) for name in psyche_p2p.__all__), "no subpackage"
