"""The pre-training contest: one model and text, machines of some speeds, their link and a recipe.

The fastest machine takes `SECONDS` for `SAMPLES`, and an optimizer step takes no time. The computed
clock favours every method alike: links run at their full rate, with no headers and no losses, and
no machine is ever late.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from lab.simulate_training import Setting
from lab.text import make_samples, tokenize_speeches
from lab.wan.links import BYTES_PER_MBIT
from psyche_p2p.config import ModelConfig, RunConfig
from psyche_p2p.config.load import apply_changes, check_run_config

SAMPLES, SECONDS, LENGTH = 3072, 600.0, 64
DELAY_S = 0.025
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
    """A method's hyperparameters."""

    learning_rate: float
    batch: int
    """Samples per optimizer step on the fastest machine; the others take theirs by speed."""
    local_steps: int = 8
    bits: int = 2
    machines: int = 0
    """The number of machines that take part, fastest first; 0 for all."""
    outer_rate: float = 1.0
    outer_momentum: float = 0.0
    """With `outer_rate`, the outer optimizer of DiLoCo."""


@dataclass(frozen=True, slots=True)
class Entry:
    """One method's run."""

    recipe: Recipe
    seed: int
    folder: Path
    speeds: tuple[int, ...] = (1,)
    """Relative speeds, fastest first."""
    tiers: tuple[int, ...] = ()
    link_mbit: float = 0.0
    """Each machine's bandwidth; with 0, neither exchanges nor audits take time."""
    seconds: float = SECONDS

    @property
    def machines(self) -> tuple[int, ...]:
        return self.speeds[: self.recipe.machines or None]

    def share(self, samples: int) -> tuple[int, ...]:
        """Return the samples that each machine finishes while the fastest trains on so many."""
        return tuple(max(1, samples * speed // self.speeds[0]) for speed in self.machines)

    def compute_transfer_s(self, sent_bytes: float, hops: int) -> float:
        if not self.link_mbit:
            return 0.0
        return sent_bytes / (self.link_mbit * BYTES_PER_MBIT) + hops * DELAY_S

    def make_setting(self, batches: tuple[int, ...], rounds: int) -> Setting:
        """Return so many rounds of these batches, with a learning rate that decays to zero."""
        recipe = self.recipe
        changes = {
            "schedule.kind": "linear",
            "schedule.final_ratio": 0.0,
            "schedule.learning_rate": recipe.learning_rate,
            "optimizer.local_steps": recipe.local_steps,
            "rounds.max_batch_growth": 1,
            "optimizer.bits": recipe.bits,
        }
        config = make_config(MODEL, LENGTH, rounds * sum(batches), self.seed, changes)
        samples = make_samples(tokenize_speeches(MODEL.vocab_size, self.folder), config.data)
        return Setting(config, samples, batches, self.tiers)


def compute_training_s(samples: float) -> float:
    """Return the time that the fastest machine takes for so many samples."""
    return samples * SECONDS / SAMPLES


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
