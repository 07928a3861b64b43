"""What the mirror finds, and that a gradient check leaves no trace."""

from __future__ import annotations

import random
from collections import UserDict
from collections.abc import Callable
from dataclasses import make_dataclass
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from psyche_p2p.launch.script.checks import (
    are_alike,
    differ_by_rounding,
    measure_gradient,
    take_fingerprint,
)
from psyche_p2p.launch.script.exchange.messages import Part
from psyche_p2p.launch.script.loop import LossPasses
from psyche_p2p.launch.script.mirror import Mirror, name_path

WEIGHT = 0.0


def start(**roots: object) -> Mirror:
    mirror = Mirror(roots, __name__)
    mirror.start()
    mirror.on_first_step()
    return mirror


def test_numbers_are_found_wherever_a_loss_can_read_them(monkeypatch: pytest.MonkeyPatch) -> None:
    class Config:
        margin = 0.0

    cell: Any = 0
    table = {"betas": (0.0, 0.0), "constant": (1.0, 1.0)}
    mirror = start(loss=lambda: [WEIGHT + cell + Config.margin, table])
    cell = np.float32(1)
    Config.margin = 2.0
    table["betas"] = (3.0, 4.0)
    monkeypatch.setitem(globals(), "WEIGHT", 5.0)
    mirror.poll(is_by_script=True)
    changed = {"cell": 1.0, "Config.margin": 2.0, "table.betas": (3.0, 4.0), "WEIGHT": 5.0}
    assert mirror.numbers == {name_path(f"loss.{path}"): value for path, value in changed.items()}
    assert mirror.find_unmirrored() is None
    assert mirror.find_unmirrored({name_path("loss.cell")}) == "loss.cell"
    assert all(mirror.assign(f"loss.{path}", 7) for path in changed)
    assert [cell, Config.margin, table["betas"], WEIGHT] == [7] * 4


@pytest.mark.parametrize(
    "change",
    [
        lambda model: setattr(model, "mode", "late"),
        lambda model: model[0].register_forward_hook(print),
        lambda model: model.__setitem__(1, nn.GELU()),
        lambda model: setattr(model, "active", model[1]),
        lambda model: delattr(model[0], "in_features"),
    ],
)
def test_other_changes_count_only_if_the_script_makes_them(change: Callable[[Any], Any]) -> None:
    for is_by_script in (True, False):
        model: Any = nn.Sequential(nn.Linear(1, 1), nn.ReLU())
        model.mode = "early"
        model.active = model[0]
        mirror = start(model=model)
        change(model)
        mirror.poll(is_by_script=is_by_script)
        assert (mirror.find_unmirrored() is not None) == is_by_script


def test_object_stays_watched_after_its_first_path_is_gone() -> None:
    shared = {"alpha": 0}
    owner = SimpleNamespace(first=shared, second=shared)
    mirror = start(owner=owner)
    owner.first = None
    mirror.poll()
    shared["alpha"] = 1
    assert list(mirror.poll()) == ["owner.second.alpha"]


@pytest.mark.parametrize("row_type", [dict, UserDict, make_dataclass("Row", ["input_ids"])])
def test_list_of_rows_is_skipped_and_a_setting_beside_it_is_not(row_type: Any) -> None:
    rows = [row_type(input_ids=list(range(128))) for _ in range(200)]
    mirror = start(script={"rows": rows, "margin": 1, "class_weights": [1.0] * 1000})
    assert mirror.list_values(int) == {"script.margin": 1}
    assert len(mirror.list_values(float)) == 1000


def test_log_of_sentence_transformers_is_no_change_of_the_model() -> None:
    model: Any = nn.Linear(1, 1)
    model.model_card_data = SimpleNamespace(training_logs=[])
    mirror = start(model=model)
    model.model_card_data.training_logs.append({"Step": 1})
    mirror.poll(is_by_script=True)
    assert mirror.find_unmirrored() is None


def test_device_precision_publishing_and_strings_cannot_be_set() -> None:
    own = dict.fromkeys(("use_cpu", "bf16", "fp16", "_n_gpu", "push_to_hub", "hub_token"), 0)
    args = SimpleNamespace(**own, beta=0, run_name="a")
    mirror = start(trainer=SimpleNamespace(args=args))
    assert [name for name in list(vars(args)) if mirror.assign(f"trainer.args.{name}", 1)] == [
        "beta"
    ]
    vars(args).update(dict.fromkeys(own, 1), run_name="b")
    mirror.poll()
    assert mirror.numbers == {name_path("trainer.args.beta"): 1}


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_one_edited_row_is_noticed(dtype: torch.dtype) -> None:
    model = nn.Sequential(nn.Embedding(999, 32), nn.Linear(3, 3)).to(dtype)
    mirror = start(model=model, mask=torch.ones(1).expand(3), nothing=torch.ones(0))
    assert not mirror.hash_changed(())
    model.get_parameter("0.weight").data[5].neg_()
    assert list(mirror.hash_changed(())) == ["model.0.weight"]


def test_fingerprint_allows_another_precision_and_nothing_else() -> None:
    weight = torch.randn(640, 32, generator=torch.Generator().manual_seed(0)) / 50
    redrawn = weight.clone()
    redrawn[5] = weight[6]
    others = (weight.half(), weight.bfloat16(), redrawn, 1.05 * weight)
    verdicts = [are_alike(take_fingerprint(weight), take_fingerprint(each)) for each in others]
    assert verdicts == [True, True, False, False]


def test_rounding_is_told_from_fine_tuning() -> None:
    weight = torch.randn(640, 320)
    ours = take_fingerprint(weight)
    rounded = take_fingerprint((weight + 1e-4 * torch.randn_like(weight)).bfloat16())
    assert not are_alike(ours, rounded)
    assert differ_by_rounding(ours, rounded)
    for other in (weight + 0.01 * torch.randn_like(weight), -weight, weight.T, torch.ones(0)):
        assert not differ_by_rounding(ours, take_fingerprint(other))
    codes = torch.arange(99)
    assert not differ_by_rounding(take_fingerprint(codes), take_fingerprint(codes + 1))


def test_check_has_no_dropout_and_leaves_no_trace() -> None:
    dropout = nn.Dropout(0.5)
    model = nn.Sequential(nn.Linear(4, 300), nn.BatchNorm1d(300), dropout)
    seen: list[float] = []

    def compute_loss(x: Tensor) -> Any:
        seen.append(random.random())
        return model(x.mul_(2)).exp().mean()

    passes = LossPasses(model, compute_loss)
    passes.mirror.start()
    rows = torch.randn(8, 4)
    part = Part({"arguments": (rows,), "named": {}})
    passes.train(part)

    def observe() -> list[object]:
        gradients = [each.grad for each in model.parameters() if each.grad is not None]
        tensors = [rows, torch.get_rng_state(), *model.buffers(), *gradients]
        return [random.getstate(), dropout.p, *seen, *(tensor.tolist() for tensor in tensors)]

    before = observe()
    first, second = (
        measure_gradient(passes, passes.find_layout(), [part], seed) for seed in (0, 1)
    )
    assert observe() == before
    assert first.compute_distance(second.sketch) == 0
    assert {"loss_fn.seen.1", "model.1.running_mean"} <= set(first.written)
