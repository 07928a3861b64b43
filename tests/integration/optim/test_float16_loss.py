"""A state in float16 costs a Llama of 29k parameters no loss.

Eight peers are played in one process, with shards, early steps and a rate that decays to zero.
"""

from pathlib import Path
from statistics import fmean

import pytest
from lab.simulate_training import Setting, Simulation, make_config
from lab.text import make_samples, tokenize_speeches

from psyche_p2p.config import ModelConfig

_LENGTH = 32
_MODEL = ModelConfig(
    vocab_size=256,
    hidden_size=32,
    intermediate_size=64,
    num_layers=2,
    num_attention_heads=2,
    num_key_value_heads=2,
    max_seq_len=_LENGTH,
    tie_word_embeddings=True,
    max_tier=0,
)
_MAX_LOST_NATS = 0.01
_SEEDS = range(3)
_ROUNDS = 128
_BATCHES = (8,) * 8
_HELDOUT_SAMPLES = 2048
_RECIPE = {
    "optimizer.local_steps": 4,
    "optimizer.bits": 2,
    "schedule.kind": "linear",
    "schedule.final_ratio": 0.0,
    "schedule.learning_rate": 0.01,
}


def train(folder: Path, dtype: str, seed: int) -> float:
    """Return the held-out loss at the end of a run."""
    changes = _RECIPE | {"optimizer.state_dtype": dtype}
    config = make_config(_MODEL, _LENGTH, _ROUNDS * sum(_BATCHES), seed, changes)
    tokens = tokenize_speeches(_MODEL.vocab_size, folder, has_all_bytes=False)
    setting = Setting(config, make_samples(tokens, config.data), _BATCHES, groups=2, early_steps=2)
    return setting.measure(Simulation(setting).run(), _HELDOUT_SAMPLES)[0]


@pytest.mark.nightly
def test_mean_loss_is_that_of_float32(tmp_path: Path) -> None:
    full = [train(tmp_path, "float32", seed) for seed in _SEEDS]
    half = [train(tmp_path, "float16", seed) for seed in _SEEDS]
    assert half != full
    assert abs(fmean(half) - fmean(full)) <= _MAX_LOST_NATS, (full, half)
