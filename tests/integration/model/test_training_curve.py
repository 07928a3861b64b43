"""The presets' loss curves: the same for the same seed, and without spikes.

The tolerance is for other CPUs and thread counts: reordered float sums diverge slowly.
"""

import math
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from statistics import fmean
from typing import Any

import pytest
import torch
from lab.localnet.outcome import MAX_LEAP, measure_leap
from lab.simulate_training import Setting, Simulation
from lab.text import make_samples, tokenize_speeches

from psyche_p2p.config import load_run_config
from psyche_p2p.config.load import with_changes
from psyche_p2p.data.builtin import load_builtin_samples

TOLERANCE = 0.005
NANO_MEANS = (4.52296, 3.04396)
"""The mean training loss of nano's first ten rounds, and of the next ten."""
_SHORT = {"run.total_tokens": 6144, "schedule.warmup_tokens": 1536}
"""What `run create` makes of --tokens 6200: four rounds, one of them warm-up."""
_CROWD = {
    "model.num_layers": 1,
    "data.sequence_length": 64,
    "rounds.global_batch_size": 16,
    "optimizer.local_steps": 1,
    "optimizer.bits": 2,
    "run.total_tokens": 22 * 16 * 64,
    "schedule.warmup_tokens": 5 * 16 * 64,
}
_VOCABULARY = {
    "model.vocab_size": 16384,
    "model.hidden_size": 64,
    "model.intermediate_size": 256,
    "model.num_layers": 2,
    "model.num_attention_heads": 2,
    "model.num_key_value_heads": 2,
    "data.sequence_length": 64,
    "rounds.global_batch_size": 32,
    "run.total_tokens": 16 * 32 * 64,
    "schedule.warmup_tokens": 2 * 32 * 64,
    "schedule.learning_rate": 0.016,  # the preset's rate times width
}


@pytest.fixture(autouse=True)
def one_thread() -> Iterator[None]:
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


def make_setting(
    preset: str, peers: int, changes: dict[str, Any], folder: Path | None = None
) -> Setting:
    """Return a preset's run, with the 4 bits that a fast connection gets."""
    config = with_changes(load_run_config(Path(preset)), {"optimizer.bits": 4, **changes})
    if config.data.provider == "builtin":
        samples = load_builtin_samples(config.data)
    else:
        assert folder is not None
        samples = make_samples(tokenize_speeches(config.model.vocab_size, folder), config.data)
    return Setting(config, samples, (config.rounds.global_batch_size // peers,) * peers)


def train_nano(rounds: int, seed: int = 0) -> list[float]:
    simulation = Simulation(make_setting("nano", 1, {"run.seed": seed, "data.shuffle_seed": seed}))
    return list(islice(simulation.train_rounds(), rounds))


@pytest.mark.nightly
def test_first_rounds_follow_the_stored_curve() -> None:
    losses = train_nano(20)
    assert (fmean(losses[:10]), fmean(losses[10:])) == pytest.approx(NANO_MEANS, abs=TOLERANCE)


@pytest.mark.nightly
def test_same_seed_gives_the_same_numbers_and_another_does_not() -> None:
    assert train_nano(2) == train_nano(2) != train_nano(2, seed=1)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("preset", "peers", "changes", "most_loss"),
    [
        ("nano", 1, _SHORT, 4.0),
        ("small", 16, _CROWD, math.inf),
        ("nanogpt-20m", 2, _VOCABULARY, math.inf),
    ],
    ids=["short run", "one sample per peer", "large untied embeddings"],
)
def test_loss_falls_without_a_spike(
    preset: str, peers: int, changes: dict[str, Any], most_loss: float, tmp_path: Path
) -> None:
    setting = make_setting(preset, peers, changes, tmp_path)
    simulation = Simulation(setting)
    losses = list(simulation.train_rounds())
    assert measure_leap(losses) <= MAX_LEAP
    assert setting.measure(simulation.load_full_model())[0] <= min(most_loss, losses[0])


def test_leap_counts_from_the_lowest_earlier_loss() -> None:
    assert measure_leap([6.0, 3.0, 3.5, 4.5, 2.0]) == 1.5
    assert measure_leap([6.0, 3.0]) == 0.0
