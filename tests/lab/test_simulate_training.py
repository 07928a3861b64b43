"""tools/simulate-training: peers of all tiers and kinds train together and stay one model."""

from __future__ import annotations

import json
from dataclasses import replace
from functools import partial
from typing import Any

import pytest
from click.testing import CliRunner
from lab.simulate_training import Setting, simulate_training
from lab.simulate_training import simulate as simulate_run

from psyche_p2p.config import DataConfig, ModelConfig, OptimizerConfig, ScheduleConfig
from tests.lab.programs import run_program

simulate = partial(run_program, "simulate_training")


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments",
    [
        ["--tiers", "0,1,2", "--steps", "4", "--delay", "1"],
        ["--tiers", "1,2", "--steps", "4", "--local-steps", "2"],
        ["--tiers", "0,1", "--steps", "4", "--delay", "1", "--restarts", "2"],
        ["--steps", "4", "--dense", "muon"],
        ["--steps", "4", "--lie", "against"],
    ],
    ids=" ".join,
)
def test_a_few_steps_lower_the_loss(arguments: list[str]) -> None:
    """The tool itself fails if the peers' masters differ by a bit at the end."""
    result = CliRunner().invoke(simulate_training, [*arguments, "--json"], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    outcome = json.loads(result.stdout)
    assert all(loss < 5.5 for loss in outcome["heldout"].values())  # ln 256 is 5.545


@pytest.mark.parametrize(
    "arguments",
    [
        ["--tiers", "0,x"],
        ["--tiers", "3"],
        ["--speeds", "4,1"],
        ["--tiers", "0,0,1", "--lie", "against"],
        ["--local-steps", "8", "--steps", "7"],
    ],
    ids=" ".join,
)
def test_nonsense_is_refused_in_one_line(arguments: list[str]) -> None:
    result = CliRunner().invoke(simulate_training, arguments)
    assert result.exit_code == 2
    assert "Invalid value for --" in result.output


def test_it_is_a_program() -> None:
    result = simulate("--tiers", "3")
    assert result.returncode == 2
    assert "--tiers" in result.stderr
    assert "Traceback" not in result.stderr


def train_small(seed: int, **changes: Any) -> dict[str, Any]:
    """What comes of three peers in 50 rounds."""
    setting = Setting(
        model=ModelConfig(
            vocab_size=256,
            hidden_size=64,
            intermediate_size=128,
            num_layers=2,
            num_attention_heads=2,
            num_key_value_heads=2,
            max_seq_len=64,
        ),
        data=DataConfig(sequence_length=64),
        optimizer=OptimizerConfig(),
        schedule=ScheduleConfig(warmup_rounds=3),
        tiers=(0, 0, 0),
        steps=50,
        delay=1,
        seed=seed,
        samples_per_step=4,
        heldout_samples=128,
    )
    return simulate_run(replace(setting, **changes))[0]


def test_a_fast_machine_beside_two_slow_ones_is_not_left_out_for_saying_more() -> None:
    """Runs give it four times their samples at most, with which it was left out now and then."""
    outcome = train_small(0, samples_per_step=1, speeds=(16, 1, 1))
    assert outcome["uncounted_rounds"][0] == 0


def test_a_liar_that_agrees_wherever_others_vote_is_left_out_and_they_are_not() -> None:
    *honest, liar = train_small(0, lie="disguised-against")["uncounted_rounds"]
    assert honest == [0, 0]
    assert liar >= 40


def test_a_liar_that_pushes_two_matrices_behind_the_votes_of_others_does_not_swamp_them() -> None:
    outcome = train_small(0, lie="covered-pair")
    assert outcome["uncounted_rounds"][:2] == [0, 0]
    assert outcome["heldout"]["tier0"] < train_small(0)["heldout"]["tier0"] + 0.15


def test_a_liar_that_passes_every_rule_and_keeps_to_one_direction_is_left_out() -> None:
    *honest, liar = train_small(0, lie="covered-squares")["uncounted_rounds"]
    assert honest == [0, 0]
    assert liar >= 35


def test_a_liar_that_pushes_no_harder_than_a_step_but_always_is_left_out() -> None:
    *honest, liar = train_small(0, lie="covered-faint")["uncounted_rounds"]
    assert honest == [0, 0]
    assert liar >= 30


@pytest.mark.long
@pytest.mark.parametrize(
    "lie", ["disguised-down", "norms", "covered-pair", "covered-squares", "covered-fainter"]
)
def test_one_liar_of_three_costs_less_than_a_tenth_of_a_nat(lie: str) -> None:
    without, beside = (
        json.loads(simulate(*words, "--json").stdout)["heldout"]["tier0"]
        for words in (("--tiers", "0,0"), ("--lie", lie))
    )
    assert beside < without + 0.1


@pytest.mark.long
def test_five_restarts_cost_less_than_another_seed() -> None:
    calm, killed = (
        [train_small(seed, restarts=restarts)["heldout"]["tier0"] for seed in range(3)]
        for restarts in (0, 5)
    )
    cost = sum(killed) / 3 - sum(calm) / 3
    assert cost < max(calm) - min(calm), f"{calm} without, {killed} with restarts"
