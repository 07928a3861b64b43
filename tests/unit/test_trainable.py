"""Custom models: the documented example trained by two real peers, and unsupported modules."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from psyche_p2p.config import canonical_bytes
from psyche_p2p.config.load import check_run_config
from psyche_p2p.errors import ModelError
from psyche_p2p.model.nn.custom import (
    CustomModel,
    ParametersOnly,
    Trainable,
    describe_module,
    read_module,
    require_same_buffers,
)
from psyche_p2p.model.nn.inference import evaluate
from psyche_p2p.train.gradients import compile_blocks
from psyche_p2p.train.ipc.messages import Setup
from psyche_p2p.train.state import open_training_state
from tests.support.paths import ROOT

HOW_TO = ROOT / "docs" / "how-to" / "create.md"


def read_example() -> str:
    """Return the example program from the how-to page."""
    section = HOW_TO.read_text().split("## Train a custom PyTorch module")[1]
    return section.split("```python\n")[1].split("```")[0]


class Scalar(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.scale = nn.Parameter(torch.tensor(1.0))


@pytest.mark.parametrize(
    ("part", "reason"),
    [
        (nn.BatchNorm1d(4), "batch norm statistics"),
        (nn.Linear(2, 2).double(), "'weight' is torch.float64"),
        (Scalar(), "'scale' has no dimension"),
    ],
    ids=["batch norm", "float64", "scalar"],
)
def test_unsupported_module_is_refused(part: nn.Module, reason: str) -> None:
    with pytest.raises(ModelError, match=reason):
        describe_module(part)


def test_random_buffer_is_refused() -> None:
    def make() -> nn.Module:
        module = nn.Linear(2, 2)
        module.register_buffer("frequencies", torch.randn(4))
        return module

    with pytest.raises(ModelError, match="another buffer 'frequencies' every time"):
        require_same_buffers(make(), make())
    module = make()
    require_same_buffers(module, module)


class Dropping(Trainable):
    """A model with dropout, whose loss is random in training mode."""

    sample_count = 8

    def make_model(self) -> nn.Module:
        return nn.Sequential(nn.Linear(64, 1), nn.Dropout(0.5))

    def compute_loss(self, model: nn.Module, samples: Sequence[int]) -> torch.Tensor:
        loss: torch.Tensor = model(torch.ones(len(samples), 64)).square().mean()
        return loss


def test_evaluation_disables_dropout() -> None:
    trainable = Dropping()
    model = CustomModel(describe_module(trainable.make_model()), trainable)
    samples = torch.arange(8).unsqueeze(1).expand(8, 2)
    losses = {evaluate(model, [samples])[0].loss for _ in range(4)}
    assert len(losses) == 1
    assert model.module.training


def test_program_with_another_model_is_refused() -> None:
    names: dict[str, Any] = {"__name__": "example"}
    exec(read_example(), names)
    config = describe_module(nn.Linear(1, 64))
    with pytest.raises(ModelError, match="gives another model than the run's: tensor"):
        CustomModel(config, names["Sine"]())


def test_applying_updates_does_not_need_the_custom_program(tmp_path: Path) -> None:
    """Otherwise a dispute about a custom run's weights could never be settled."""
    module = nn.Sequential(nn.Linear(1, 4), nn.ModuleDict({"inner": nn.Linear(4, 1)}))
    values = {
        "run": {"name": "own", "total_tokens": 128},
        "model": describe_module(module).model_dump(),
        "data": {"provider": "custom", "sequence_length": 1},
    }
    config = check_run_config(values, "test")
    setup = Setup(
        config=canonical_bytes(config).decode(),
        store=str(tmp_path / "store"),
        store_bytes=1 << 20,
        peer="",
        tier=0,
        device="cpu",
        threads=1,
    )
    with pytest.raises(ModelError, match="trains a custom model"):
        open_training_state(setup)
    state = open_training_state(replace(setup, only_applies=True))
    names = {name: tensor.shape for name, tensor in state.masters.items()}
    assert names == {name: tensor.shape for name, tensor in read_module(module).items()}


def test_the_whole_module_is_compiled(monkeypatch: pytest.MonkeyPatch) -> None:
    """A custom model has no decoder layers to compile one by one."""
    compiled: list[nn.Module] = []
    monkeypatch.setattr(nn.Module, "compile", lambda module: compiled.append(module))
    config = describe_module(nn.Linear(1, 4))
    model = CustomModel(config, ParametersOnly(config))
    compile_blocks(model)
    assert compiled == [model.module]


def test_custom_ffn_is_not_sliced_into_tiers() -> None:
    """A custom module can use the same FFN names as the built-in decoder."""
    block = nn.ModuleDict({"mlp": nn.ModuleDict({"gate_proj": nn.Linear(4, 12)})})
    assert "custom.layers.mlp.gate_proj.weight 12 4" in describe_module(block).pretrained.tensors
