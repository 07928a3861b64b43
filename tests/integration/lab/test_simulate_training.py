"""The optimizers train peers of all tiers in one process."""

from dataclasses import replace
from pathlib import Path

import pytest
import torch
from lab.bench.recipe.rounds import PlannedRounds
from lab.bench.training.synergy import (
    DISTILLED,
    HALVES,
    HELPERS,
    MAJORITY,
    SLICES,
    Arm,
    Experiment,
)
from lab.simulate_training import Setting, Simulation, make_config
from lab.text import DICTIONARY, make_samples
from lab.trainer import audited_run

from psyche_p2p.common.ids import BatchInterval, Tier
from psyche_p2p.config.load import with_changes
from psyche_p2p.training.ipc.messages import Apply
from tests.support.model.configs import tiny_config


@pytest.fixture(scope="module")
def experiment(tmp_path_factory: pytest.TempPathFactory) -> Experiment:
    if not DICTIONARY.exists():
        pytest.skip("needs Debian's package dict-gcide")
    return Experiment(tmp_path_factory.mktemp("synergy"), seed=0)


@pytest.mark.nightly
def test_a_round_of_a_helper_moves_its_share_of_the_neurons(experiment: Experiment) -> None:
    setting = experiment.make_setting(replace(HALVES, halvings=(2,)), HELPERS)
    name = "model.layers.0.mlp.up_proj.weight"
    simulation = Simulation(setting)
    next(simulation.train_rounds())
    first = setting.make_model().get_parameter(name)
    has_moved_f = ~simulation.load_full_model().get_parameter(name).isclose(first).all(dim=1)
    assert has_moved_f.float().mean() == 0.25


@pytest.mark.nightly
def test_distillation_brings_the_slice_closer_to_the_full_model(
    experiment: Experiment,
) -> None:
    def measure_divergence(arm: Arm) -> float:
        setting = experiment.make_setting(replace(MAJORITY, batch=16, rounds=32), arm)
        model = Simulation(setting).run()
        tokens_bt = torch.from_numpy(setting.samples.heldout_samples(0, 64))[:, :-1]
        with torch.no_grad():
            full, narrow = (model(tokens_bt, model.view_at(Tier(tier))) for tier in (0, 1))
        return float((full.softmax(2) * (full.log_softmax(2) - narrow.log_softmax(2))).sum())

    assert measure_divergence(DISTILLED) < 0.8 * measure_divergence(SLICES)


@pytest.mark.nightly
def test_with_overlap_a_lone_trainer_looks_ahead_to_the_exact_weights() -> None:
    def train(*, overlap: bool) -> torch.Tensor:
        changes = {"optimizer.name": "adamw", "optimizer.overlap": overlap}
        config = make_config(tiny_config(vocab_size=64), 8, 16, 0, changes)
        samples = make_samples(torch.arange(1000) % 17, config.data)
        return Simulation(Setting(config, samples, (4,))).run().output_weight

    assert torch.equal(train(overlap=True), train(overlap=False))


def test_early_steps_end_at_the_weights_of_real_trainers(tmp_path: Path) -> None:
    constant = {"schedule.kind": "constant", "schedule.warmup_tokens": 0, "optimizer.bits": 8}
    config = with_changes(audited_run.make_config("muloco"), constant)
    config = with_changes(config, {"run.total_tokens": 3 * 16 * config.data.sequence_length})
    machines = (audited_run.Participant(), audited_run.Participant(tier=1))
    run = audited_run.AuditedRun(tmp_path, config, machines, bits=8, early_steps=2)
    run.play(3)
    for closed in run.closed[1:]:
        run.trainers[0].apply(Apply(closed))
    state = run.states[0]

    def measure_distance(early_steps: int) -> float:
        setting = Setting(config, state.samples, (8, 8), tiers=(0, 1), momentum_permille=600)
        model = Simulation(replace(setting, early_steps=early_steps)).run()
        gaps = (each.detach() - state.masters[name] for name, each in model.named_parameters())
        return float(torch.cat([gap.flatten() for gap in gaps]).norm())

    assert measure_distance(2) < measure_distance(0) / 100


def test_planned_rounds_train_the_whole_budget_in_the_ratio_of_the_speeds() -> None:
    config = make_config(tiny_config(vocab_size=64), 8, 16, 0, {})
    changes = {"rounds.global_batch_size": 32, "run.total_tokens": 72 * config.data.sequence_length}
    config = with_changes(config, changes)
    samples = make_samples(torch.arange(1000) % 17, config.data)
    setting = PlannedRounds(config, samples, (3, 1))
    batches = [batch for index in range(setting.rounds) for batch in setting.load_batches(index)]
    assert [len(batch) for batch in batches] == [24, 8, 24, 8, 6, 2]
    assert torch.cat(batches).tolist() == samples.train_samples(BatchInterval(0, 72)).tolist()
