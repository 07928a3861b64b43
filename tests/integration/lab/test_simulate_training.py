"""`tools/simulate-training`: peers of all tiers train together and keep identical weights."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import pytest
from click.testing import CliRunner
from lab.simulate_training import Setting, _make_peer, simulate_training
from lab.simulate_training import simulate as simulate_run

from psyche_p2p.config import DataConfig, ModelConfig, OptimizerConfig, ScheduleConfig
from psyche_p2p.ids import Tier
from tests.support.model.configs import tiny_config


@pytest.mark.parametrize(
    "arguments",
    [
        ["--tiers", "0,1,2", "--steps", "4", "--delay", "1"],
        ["--tiers", "1,2", "--steps", "4", "--local-steps", "2"],
        ["--tiers", "0,1", "--steps", "4", "--delay", "1", "--restarts", "2"],
        ["--steps", "4", "--dense", "muon"],
        ["--steps", "4", "--attack", "against"],
    ],
    ids=" ".join,
)
def test_a_few_steps_lower_the_loss(arguments: list[str]) -> None:
    """The tool itself fails if the peers' masters differ by a bit at the end."""
    result = CliRunner().invoke(
        simulate_training, [*arguments, "--micro", "--json"], catch_exceptions=False
    )
    assert result.exit_code == 0, result.output
    outcome = json.loads(result.stdout)
    assert all(loss < 5.5 for loss in outcome["heldout"].values())  # ln 256 is 5.545


@pytest.mark.parametrize(
    "arguments",
    [
        ["--tiers", "0,x"],
        ["--tiers", "3"],
        ["--speeds", "4,1"],
        ["--speeds", "16,1,1", "--batch-size", "8"],
        ["--untrusted"],
        ["--tiers", "0,0,1", "--attack", "against"],
        ["--local-steps", "8", "--steps", "7"],
    ],
    ids=" ".join,
)
def test_invalid_options_are_refused(arguments: list[str]) -> None:
    result = CliRunner().invoke(simulate_training, arguments)
    assert result.exit_code == 2
    assert "Invalid value for --" in result.output


def test_seed_fixes_the_secret_samples() -> None:
    def draw_places(seed: int) -> list[float]:
        settings = Setting(
            model=tiny_config(),
            data=DataConfig(sequence_length=16),
            optimizer=OptimizerConfig(),
            schedule=ScheduleConfig(),
            tiers=(0, 0),
            steps=1,
            delay=0,
            seed=seed,
            samples_per_step=1,
            heldout_samples=1,
        )
        peers = [_make_peer(settings, number, Tier(0)) for number in range(2)]
        return [peer.optimizer._rng.random() for peer in peers]

    assert draw_places(3) == draw_places(3)
    assert len({*draw_places(3), *draw_places(4)}) == 4


def train_small(seed: int, **changes: Any) -> dict[str, Any]:
    """Train three peers for 50 rounds and return the summary."""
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
        schedule=ScheduleConfig(warmup_tokens=3),
        tiers=(0, 0, 0),
        steps=50,
        delay=1,
        seed=seed,
        samples_per_step=4,
        heldout_samples=1,
    )
    return simulate_run(replace(setting, **changes))[0]


def test_denser_update_of_a_fast_peer_is_not_excluded() -> None:
    outcome = train_small(0, steps=30, samples_per_step=16, speeds=(16, 1, 1))
    assert outcome["excluded_rounds"][0] == 0


def test_fast_peer_is_not_excluded_by_peers_with_fewer_samples_than_local_steps() -> None:
    optimizer = OptimizerConfig(local_steps=8)
    outcome = train_small(0, optimizer=optimizer, steps=96, samples_per_step=2, speeds=(16, 1, 1))
    assert outcome["excluded_rounds"] == [0, 0, 0]


def test_disguised_sign_flip_is_excluded_and_honest_updates_are_not() -> None:
    *honest, attacker = train_small(0, attack="disguised-against")["excluded_rounds"]
    assert honest == [0, 0]
    assert attacker >= 30, "of 50 rounds; the gradient test needs ten or more"


def test_drift_below_the_spectral_norm_limit_is_excluded() -> None:
    *honest, attacker = train_small(0, attack="covered-squares")["excluded_rounds"]
    assert honest == [0, 0]
    assert attacker >= 35
