"""The training job that all systems share: model, samples, schedule and simulated compute."""

import json
from dataclasses import asdict, astuple, dataclass
from functools import cached_property
from pathlib import Path

from lab.bench.speedup.contest import LENGTH, MODEL, make_config
from lab.simulate_training import Setting
from psyche_p2p.config import RunConfig
from psyche_p2p.data.load import load_samples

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
class Streaming:
    """The further hyperparameters of torchft's Streaming DiLoCo."""

    delay_steps: int
    """The steps that a peer takes during a fragment's all-reduce."""
    outer_momentum: float = 0.5
    """DiLoCo's usual 0.9 is meant for hundreds of outer steps, and this job has at most 30."""
    local_share: float = 0.5
    """The weight of the local parameters when a fragment is merged. The paper has a half."""
    table_scale: float = 1.0
    norm_scale: float = 1.0
    """Factors on Muon's steps in the embedding table, and in the norms' weights."""
    bits: int = 16
    """The width of the floats in the all-reduce: 16 or 8."""


@dataclass(frozen=True, slots=True)
class Recipe:
    """The hyperparameters that tuning may change."""

    learning_rate: float
    batch: int
    """One machine's samples in a step."""
    local_steps: int = 1
    """One machine's steps between two exchanges of a parameter."""
    warmup: float = 1 / 16
    """The fraction of the samples during which the learning rate rises."""
    streaming: Streaming | None = None

    def __str__(self) -> str:
        name = f"lr{self.learning_rate:g}-b{self.batch}-h{self.local_steps}-w{self.warmup:g}"
        if self.streaming is None:
            return name
        return name + "-d{}-m{:g}-s{:g}-t{:g}-n{:g}-fp{}".format(*astuple(self.streaming))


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
        return f"{self.case}-{self.system}-{self.recipe}-{self.samples}-seed{self.seed}"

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
        recipe = values["recipe"]
        if recipe["streaming"] is not None:
            recipe["streaming"] = Streaming(**recipe["streaming"])
        values["recipe"] = Recipe(**recipe)
        values["cache"] = Path(values["cache"])
        return cls(**values)
