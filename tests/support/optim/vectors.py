"""Golden vectors of training: a trainer's update, the codec's bytes, and the replicated steps.

The last two are exact on every machine. An update is not, since CPUs and torch builds round
differently, so a few projections of it are compared within a tolerance.
"""

from collections.abc import Iterator, Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import torch
from blake3 import blake3
from lab.no_samples import NoSamples
from torch import Tensor

from psyche_p2p.common.ids import BatchInterval, EpochIndex, RoundIndex
from psyche_p2p.config.load import check_run_config
from psyche_p2p.config.optimizers import TRAITS
from psyche_p2p.coordinator.state.schedule import learning_rate_to_bits
from psyche_p2p.data.samples import Samples
from psyche_p2p.objectives.cross_entropy import as_text
from psyche_p2p.optim.muon import muon_step_
from psyche_p2p.training.batches import RoundBatch
from psyche_p2p.training.gradients import GradientAccumulator
from psyche_p2p.training.ipc.messages import ComputeUpdate
from psyche_p2p.training.state import open_training_state
from psyche_p2p.training.step import clip, compute_update
from tests.support.optim.rounds import Way, take_steps
from tests.support.training.teams import make_setup

FILE = Path(__file__).parent / "vectors.json"
TOLERANCE = 1e-3
"""Relative to a tensor's norm."""
LONG_WAYS: dict[str, Way] = {
    "adamw": Way("adamw", 1000),
    "muloco": Way("muloco", 1000),
    "float16": Way("muloco", 1000, dtype="float16"),
}
"""Too long for a unit test: tests/integration/optim and tests/nightly/optim check these."""
_MODEL = {
    "vocab_size": 256,
    "hidden_size": 16,
    "intermediate_size": 32,
    "num_layers": 1,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "max_seq_len": 16,
}
_MUON_SHAPES = ((256, 300), (257, 300), (600, 257))
"""Both sets of Newton-Schulz coefficients, and both ways to apply them."""


def compute_vectors(stored: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """Compute all vectors; the long ones are taken from `stored`, if it is given."""
    names = list(TRAITS)
    steps = {f"{name}, {n} shards": take_steps(Way(name, 8, n)) for name in names for n in (1, 2)}
    steps["float16"] = take_steps(Way("muloco", 8, dtype="float16"))
    matrices = {f"x.layers.{shape}": _draw(str(shape), shape) for shape in _MUON_SHAPES}
    muon_step_(matrices, torch.ones(1), torch.float32)
    updates = {f"{name} {k}": v for name in names for k, v in _compute_update(name).items()}
    return {
        "steps": steps,
        "long": stored["long"] if stored else {k: take_steps(way) for k, way in LONG_WAYS.items()},
        "updates": {name: _project(name, tensor) for name, tensor in (updates | matrices).items()},
    }


def find_differences(stored: Mapping[str, Any], computed: Mapping[str, Any]) -> Iterator[str]:
    """Yield the names of the vectors that differ."""
    yield from (name for name, own in computed["steps"].items() if stored["steps"][name] != own)
    for name, own in computed["updates"].items():
        if not np.allclose(stored["updates"][name], own, rtol=0, atol=TOLERANCE * own[0]):
            yield name


def _compute_update(name: str) -> Mapping[str, Tensor]:
    values = {
        "run": {"name": "vectors", "total_tokens": 4096, "seed": 7},
        "model": _MODEL,
        "data": {"sequence_length": 16},
        "optimizer": {"name": name},
    }
    config, rate = check_run_config(values, "the vectors' run"), learning_rate_to_bits(2.0**-6)
    command = ComputeUpdate(EpochIndex(0), RoundIndex(0), BatchInterval(0, 7), rate, local_steps=5)
    with TemporaryDirectory() as folder:
        state = open_training_state(make_setup(Path(folder), config, 0), samples=_Samples())
        gradients = GradientAccumulator(config, state.model, 4, lambda _: None)
        tokens_bt = torch.as_tensor(state.samples.train_samples(command.batch))
        _, update = compute_update(
            state, command, gradients, lambda: RoundBatch(as_text(tokens_bt))
        )
        return clip(state, update, command.local_steps)


class _Samples(NoSamples):
    """Skewed random tokens, so that the vectors do not depend on a corpus."""

    def train_samples(self, batch: BatchInterval) -> Samples:
        drawn = np.frombuffer(blake3(b"samples").digest(17 * batch.end), np.uint8).astype(np.int64)
        return (drawn * drawn >> 8).reshape(-1, 17)[batch.start :]


def _draw(name: str, shape: tuple[int, ...]) -> Tensor:
    drawn = np.frombuffer(blake3(name.encode()).digest(int(np.prod(shape))), np.int8)
    return torch.tensor(drawn, dtype=torch.float32).reshape(shape) / 74


def _project(name: str, tensor: Tensor) -> list[float]:
    """Return a tensor's norm, and its products with two random tensors of RMS 1."""
    products = (tensor * _draw(f"{name} {i}", tuple(tensor.shape)) for i in range(2))
    return [float(f"{value:.6g}") for value in (tensor.norm(), *map(torch.sum, products))]
