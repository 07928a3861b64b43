"""The training job that all systems share: model, samples, schedule and simulated compute."""

import json
from dataclasses import asdict, dataclass
from functools import cached_property
from pathlib import Path

from lab.simulate_training import Setting, make_config
from psyche_p2p.config import ModelConfig, RunConfig
from psyche_p2p.data.load import load_samples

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
OURS = "psyche-p2p"
TORCHFT = "torchft"
HIVEMIND = "hivemind"
SINGLE = "single"
"""The baseline on a single machine."""
PEERS = 4
SURVIVORS = range(PEERS - 1)
"""The last peer is killed. It hosts neither torchft's lighthouse nor anyone's bootstrap node."""
BASE = "base"
TIGHT = "tight"
UP_MBIT = {BASE: 2.0, TIGHT: 2.0 / 3}
"""Each case's uplink. In three minutes, the first carries as many bits per parameter as 20 Mbit/s
do for 100M parameters in two hours. The second has the ratio to compute of `fineweb-600m`.
"""
DOWN_PER_UP = 5
SAMPLE_S = 0.15
STEP_S = 0.04
"""The simulated seconds of one sample's forward and backward pass, and of one Muon step."""
POINTS = 8
"""The points of a loss curve, which are evenly spaced in samples."""


@dataclass(frozen=True, slots=True)
class Recipe:
    """The hyperparameters that were tuned for each system and case."""

    learning_rate: float
    batch: int
    """One machine's samples in a step."""
    local_steps: int = 1
    """One machine's steps between two exchanges of a parameter."""
    warmup: float = 1 / 16
    """The fraction of the samples during which the learning rate rises."""
    delay_steps: int = 0
    """The steps that a peer of torchft takes during a fragment's all-reduce."""


@dataclass(frozen=True)
class Job:
    """One training run of one system."""

    system: str
    recipe: Recipe
    seed: int
    samples: int
    cache: Path
    """The directory of the tokens, of torchft, and of all jobs' files."""
    case: str = BASE

    @property
    def name(self) -> str:
        return f"{self.case}-{self.system}-{self.samples}-seed{self.seed}"

    @property
    def folder(self) -> Path:
        return self.cache / self.name

    @property
    def single_machine_s(self) -> float:
        """The simulated compute of the whole job, without any overhead."""
        return self.samples * (SAMPLE_S + STEP_S / self.recipe.batch)

    @cached_property
    def config(self) -> RunConfig:
        """Our run. The other systems take their model, samples and schedule from it."""
        recipe = self.recipe
        changes = {
            "model.max_tier": 0,
            "data.files": (f"speeches-{MODEL.vocab_size}.bin",),
            "schedule.kind": "linear",
            "schedule.final_ratio": 0.0,
            "schedule.learning_rate": recipe.learning_rate,
            "schedule.warmup_tokens": round(recipe.warmup * self.samples * LENGTH),
            "optimizer.local_steps": recipe.local_steps,
            # The witnesses would spend a quarter of so short a run on finding this.
            "optimizer.bits": 2,
            "rounds.global_batch_size": PEERS * recipe.batch * recipe.local_steps,
        }
        return make_config(MODEL, LENGTH, self.samples, self.seed, changes)

    @cached_property
    def setting(self) -> Setting:
        """The job as a sequence of batches, each with its learning rate."""
        return Setting(self.config, load_samples(self.config, self.cache), (self.recipe.batch,))

    def encode(self) -> str:
        """Return the job as an argument for a peer's process."""
        return json.dumps(asdict(self), default=str)

    @classmethod
    def decode(cls, text: str) -> Job:
        values = json.loads(text)
        values["recipe"] = Recipe(**values["recipe"])
        values["cache"] = Path(values["cache"])
        return cls(**values)
