"""What the benchmarks of pre-training share: a tiny model, its run, and the time to equal loss."""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

from psyche_p2p.config import ModelConfig, RunConfig
from psyche_p2p.config.load import apply_changes, check_run_config

SAMPLES = 3072
LENGTH = 64
MODEL = ModelConfig(
    vocab_size=2048,
    hidden_size=64,
    intermediate_size=256,
    num_layers=2,
    num_attention_heads=2,
    num_key_value_heads=2,
    max_seq_len=LENGTH,
    tie_word_embeddings=True,
    max_tier=1,
)


@dataclass(frozen=True, slots=True)
class Recipe:
    """A single machine's hyperparameters."""

    learning_rate: float
    batch: int
    """Samples per optimizer step."""


def make_config(
    model: ModelConfig, length: int, samples: int, seed: int, changes: dict[str, Any]
) -> RunConfig:
    """Return a run of so many samples, of which a sixteenth warm up; `changes` override it."""
    values = {
        "run": {"name": "speedup", "total_tokens": samples * length, "seed": seed},
        "model": model.model_dump(),
        "data": {"provider": "tokens", "files": ("text",), "sequence_length": length},
        "schedule": {"warmup_tokens": samples * length // 16},
    }
    changed = apply_changes(values, {"data.shuffle_seed": seed} | changes)
    return check_run_config(changed, "the benchmark's run")


def find_length(losses: Mapping[float, float], loss: float) -> float:
    """Return the length at which a falling curve has this loss, linear in the length's logarithm.

    Beyond its ends the nearest segment is extended, which understates the length of a convex curve.
    """
    segments = list(pairwise(sorted(losses.items())))
    (short, high), (long, low) = next((s for s in segments if s[1][1] <= loss), segments[-1])
    return short * math.pow(long / short, (high - loss) / (high - low))
