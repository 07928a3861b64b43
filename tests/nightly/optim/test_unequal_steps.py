"""Trainers that the clock stops after unequal numbers of local steps learn as well as equal ones.

The model, the optimizer, the codec and the mean are the package's. `pytest -s` prints the losses.
"""

import random
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean

from lab.simulate_training import Setting, Simulation
from lab.trainer.audited_run import make_config

from psyche_p2p.data.load import load_samples
from psyche_p2p.optim.pacer import LAST_GAINS
from psyche_p2p.training.arithmetic import use_threads

MAX_COST_NATS = 0.015
SEEDS = (1, 2, 3)
TRAINERS = 8
ROUNDS = 32
STEPS = 32
"""The planned steps of a trainer, with one sample in each."""
SURPLUS_STEPS = 16
EARLY_STEPS = 16
LENGTH = 32


@dataclass(frozen=True, slots=True)
class Unequal(Setting):
    """Each trainer takes 16 to 48 steps, drawn for each round. A round's samples stay the same."""

    def list_batches(self, index: int) -> tuple[int, ...]:
        rng = random.Random(f"{self.config.run.seed} {index}")
        spreads = [rng.randint(0, SURPLUS_STEPS) for _ in range(TRAINERS // 2)]
        batches = [STEPS + sign * spread for spread in spreads for sign in (1, -1)]
        rng.shuffle(batches)
        return tuple(batches)

    def count_early_steps(self, samples: int) -> int:
        """Take the worst case: a trainer with few steps has hardly any on the true weights."""
        return min(self.early_steps, samples - len(LAST_GAINS))


def train(kind: type[Setting], seed: int, folder: Path) -> float:
    """Return the held-out loss at the end of a run."""
    tokens = ROUNDS * TRAINERS * STEPS * LENGTH
    config = make_config(
        "muloco",
        STEPS,
        run={"seed": seed, "total_tokens": tokens},
        model={"max_tier": 0},
        data={"shuffle_seed": seed},
        schedule={
            "kind": "linear",
            "learning_rate": 0.01,
            "warmup_tokens": tokens // 16,
            "final_ratio": 0.0,
        },
    )
    samples = load_samples(config, folder)
    batches = (STEPS,) * TRAINERS
    setting = kind(config, samples, batches, early_steps=EARLY_STEPS, surplus_steps=SURPLUS_STEPS)
    return setting.measure(Simulation(setting).run(), samples=512)[0]


def test_unequal_steps_cost_no_quality(tmp_path: Path) -> None:
    with use_threads(1):  # at this size, further threads only wait for each other
        equal = [train(Setting, seed, tmp_path) for seed in SEEDS]
        unequal = [train(Unequal, seed, tmp_path) for seed in SEEDS]
    print(f"equal: {equal}, unequal: {unequal}")  # noqa: T201
    assert fmean(unequal) - fmean(equal) <= MAX_COST_NATS
