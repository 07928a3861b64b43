"""`tools/bench simulate-training`: the optimizers train peers of all tiers in one process."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest
import torch
from click.testing import CliRunner
from lab.bench.speedup.contest import make_config
from lab.bench.training.synergy import make_setting
from lab.simulate_training import Setting, Simulation, simulate_training
from lab.text import make_samples

from tests.support.model.configs import tiny_config


@pytest.mark.nightly
@pytest.mark.parametrize(
    "arguments",
    [
        "--tiers 0,1,2 --set optimizer.local_steps=2",
        "--tiers 0,1 --batch-size 4 --batch-size 1 --groups 2 --set optimizer.local_steps=2",
        "--set optimizer.name=adamw --set schedule.learning_rate=0.003",
        "--dense muon --set optimizer.local_steps=2",
    ],
)
def test_a_few_rounds_lower_the_loss(arguments: str) -> None:
    words = f"--rounds 3 --set model.num_layers=1 --set data.sequence_length=8 {arguments}".split()
    result = CliRunner().invoke(simulate_training, words, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    assert all(loss < 5.4 for loss in json.loads(result.stdout)["heldout"])  # ln 256 is 5.545


@pytest.mark.nightly
@pytest.mark.parametrize("arguments", ["--tiers 0,x", "--batch-size 4 --batch-size 1"])
def test_invalid_options_are_refused(arguments: str) -> None:
    result = CliRunner().invoke(simulate_training, arguments.split())
    assert result.exit_code == 2
    assert "Invalid value for" in result.output


@pytest.mark.nightly
def test_a_round_of_a_helper_moves_its_share_of_the_neurons() -> None:
    setting = replace(make_setting("0", "scratch", 0, 2), helper_percents=(25,))
    name = "model.layers.0.mlp.up_proj.weight"
    simulation = Simulation(setting)
    next(simulation.train_rounds())
    first = setting.make_model().get_parameter(name)
    has_moved_f = ~simulation.load_full_model().get_parameter(name).isclose(first).all(dim=1)
    assert has_moved_f.float().mean() == 0.25


@pytest.mark.nightly
def test_distillation_changes_what_students_learn() -> None:
    settings = (make_setting(arm, "scratch", 0, 4) for arm in ("0,1", "0,1+kd"))
    assert len({setting.measure(Simulation(setting).run(), 16)[1] for setting in settings}) > 1


@pytest.mark.nightly
def test_with_overlap_a_lone_trainer_looks_ahead_to_the_exact_weights() -> None:
    def train(*, overlap: bool) -> torch.Tensor:
        changes = {"optimizer.name": "adamw", "optimizer.overlap": overlap}
        config = make_config(tiny_config(vocab_size=64), 8, 16, 0, changes)
        samples = make_samples(torch.arange(1000) % 17, config.data)
        return Simulation(Setting(config, samples, (4,))).run().output_weight

    assert torch.equal(train(overlap=True), train(overlap=False))
