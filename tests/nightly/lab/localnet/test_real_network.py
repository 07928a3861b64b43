"""Real networks of every model family, and in every shape that a run can have."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from psyche_p2p.model.checkpoint.reader import load_model, open_checkpoint, plan_load
from tests.integration.lab.localnet.test_real_network import (
    require_good,
    run_localnet,
)
from tests.support.model.pretrained_models import FAMILIES, make_pretrained_run

SHAPES = {
    "0,0,0": ["--tiers", "0,0,0"],
    "0,0,1": ["--tiers", "0,0,1"],
    "0,1,1": ["--tiers", "0,1,1"],
    "0,1,1,1": ["--tiers", "0,1,1,1"],
    "a witness": ["--tiers", "0,1,1", "--witnesses", "1"],
    "an authority": ["--tiers", "0,1,1", "--authority"],
    "no pipeline": ["--tiers", "0,1,1", "--set", "rounds.pipeline_depth=0"],
    "local steps": ["--tiers", "0,1,1", "--set", "optimizer.local_steps=2"],
    "distillation": ["--tiers", "0,1,1", "--set", "distillation.enabled=true"],
}


def test_three_peers_train_lora_on_differently_quantized_bases(tmp_path: Path) -> None:
    make_pretrained_run(tmp_path, "llama", lora=4)
    words = ["--config", tmp_path / "run" / "run.toml", "--data-dir", tmp_path / "tokens"]
    words += ["--base", tmp_path / "known", "--base-precision", "float32,int8,nf4"]
    words += ["--tiers", "0,0,0", "--set", "rounds.cooldown_s=0.5"]
    words += ["--set", "schedule.learning_rate=3e-2"]
    require_good(run_localnet(tmp_path, *map(str, words), rounds=16))


@pytest.mark.parametrize("name", SHAPES)
def test_a_network_of_every_shape(name: str, tmp_path: Path) -> None:
    require_good(run_localnet(tmp_path, *SHAPES[name], rounds=64))


@pytest.mark.parametrize("family", FAMILIES)
def test_three_peers_train_a_transformers_model(tmp_path: Path, family: str) -> None:
    make_pretrained_run(tmp_path, family)
    words = ["--config", tmp_path / "run" / "run.toml", "--data-dir", tmp_path / "tokens"]
    words += ["--checkpoint", tmp_path / "run" / "checkpoint", "--tiers", "0,1,1"]
    words += ["--set", "schedule.learning_rate=1.2e-2", "--set", "rounds.cooldown_s=0.5"]
    words += ["--keep", tmp_path / "network"]
    require_good(run_localnet(tmp_path, *map(str, words), rounds=16))
    last = list(tmp_path.glob("network/peer*/runs/*/checkpoints/round-00000016"))
    assert len(last) == 3
    for checkpoint in last:
        require_same_logits(checkpoint)


def require_same_logits(checkpoint: Path) -> None:
    """In the transformers library, of the part of the model that this peer trained."""
    from transformers import AutoModelForCausalLM

    tokens_bt = torch.arange(40).view(2, 20)
    with torch.no_grad():
        theirs = AutoModelForCausalLM.from_pretrained(checkpoint)(tokens_bt).logits
        ours = load_model(plan_load(open_checkpoint(checkpoint)))(tokens_bt)
    torch.testing.assert_close(theirs, ours, rtol=1e-4, atol=1e-4)


@pytest.mark.alone
def test_default_run_learns_and_ends_with_text(tmp_path: Path) -> None:
    """The README's demonstration; docs/benchmarks.md has its CPU time."""
    result = tmp_path / "result.json"
    words = ["localnet", "--keep", str(tmp_path / "net"), "--json", str(result)]
    output = subprocess.check_output([sys.executable, "-m", "psyche_p2p.cli", *words], text=True)
    (tmp_path / "output").write_text(output)
    assert json.loads(result.read_text())["heldout"]["0"] <= 1.55
    before, after = output.split("before training (")[1].split("\nafter 3")
    assert "\N{REPLACEMENT CHARACTER}" in before
    assert "\N{REPLACEMENT CHARACTER}" not in after
