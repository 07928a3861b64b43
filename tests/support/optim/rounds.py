"""Twenty rounds of applying random signs, in one of many ways; run as a program too.

    python -m tests.support.optim.rounds '{"threads": 2}'      # prints the hash of the parameters

The hash is that of the smallest tier's part, so that peers of all tiers can be compared.
"""

from __future__ import annotations

import json
import random
import sys
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace

import numpy as np
import torch
from torch import Tensor

from psyche_p2p.codec import SignUpdate, VectorLayout, map_positions
from psyche_p2p.hashing import hash_parts
from psyche_p2p.ids import Tier
from psyche_p2p.model.spec.schema import parameter_shapes
from psyche_p2p.optim.aggregation import Contribution, SignAggregator
from tests.support.codec.builders import make_signs
from tests.support.model.configs import tiny_config

MODEL = tiny_config()
ROUNDS = 20
PEER_TIERS = (0, 1, 2, 0, 0)
WEIGHTS = ((8, 8, 8, 8, 8), (16, 1, 3, 4, 1), (900, 31, 2, 64, 7), (70_001, 5, 999, 20_000, 1))
"""By turns: equal, with sums of one byte, of two bytes, and too large for that."""


@dataclass(frozen=True)
class Way:
    """A way to apply the rounds; without `floats`, equal `shards` must give the same bits."""

    floats: bool = False
    threads: int = 1
    shuffled: bool = False
    held_tier: int = 0
    hashed_tier: int = 2
    shards: int = 1


def add_floats(vector: Tensor, contributions: Sequence[Contribution], unit: float) -> None:
    """Sum the updates as floats in peer order: the order-dependent counterexample."""
    for contribution in contributions:
        positions, held = map_positions(
            contribution.signs.positions, make_layout(contribution.tier), make_layout(0)
        )
        steps = contribution.signs.values[held] * np.float32(unit / len(contributions))
        vector.index_add_(0, torch.from_numpy(positions), torch.from_numpy(steps))


def make_layout(tier: int) -> VectorLayout:
    return VectorLayout.of(parameter_shapes(MODEL, Tier(tier)))


def make_parameters(tier: int) -> Tensor:
    """Return weights that agree across tiers.

    They come from integers, since torch.randn gives different bits with different SIMD kernels.
    """
    whole = make_layout(0)
    integers = np.random.default_rng(0).integers(-(1 << 20), 1 << 20, whole.size)
    _, held = map_positions(np.arange(whole.size), whole, make_layout(tier))
    return torch.from_numpy(integers[held].astype(np.float32)) / (1 << 20)


def make_contributions(tiers: Sequence[int], seed: int, share: float = 0.2) -> list[Contribution]:
    """Return sign updates that mostly agree, as honest ones do."""
    generator = np.random.default_rng(seed)
    wanted = make_signs(make_layout(0).size, generator, share)
    return [_make_contribution(Tier(tier), wanted, generator) for tier in tiers]


def _make_contribution(
    tier: Tier, wanted: SignUpdate, generator: np.random.Generator
) -> Contribution:
    positions, held = map_positions(wanted.positions, make_layout(0), make_layout(tier))
    kept = generator.random(len(positions)) < 0.7
    down = wanted.down[held] ^ (generator.random(len(positions)) < 0.3)
    return Contribution(tier, SignUpdate(positions[kept], down[kept]))


def hash_parameters(parameters: Tensor, held: int, hashed: int = 2) -> str:
    """The hash of a tier's part of the parameters."""
    layout = make_layout(held)
    _, chosen = map_positions(np.arange(layout.size), layout, make_layout(hashed))
    return hash_parts("test parameters", parameters.numpy()[chosen].tobytes()).hex()


def hash_after_rounds(way: Way) -> str:
    """Twenty rounds at a falling unit, from fixed seeds."""
    torch.set_num_threads(way.threads)
    aggregator = SignAggregator(MODEL, Tier(way.held_tier))
    parameters = make_parameters(way.held_tier)
    for index in range(ROUNDS):
        share = 0.2 if index % 2 else 0.02  # with few signs, many tokens have one peer's alone
        updates = make_contributions(PEER_TIERS, seed=index, share=share)
        weights = WEIGHTS[index // 2 % len(WEIGHTS)]
        contributions = [
            replace(update, weight=weight) for update, weight in zip(updates, weights, strict=True)
        ]
        if way.shuffled:
            random.Random(index).shuffle(contributions)
        unit = float(np.float32(0.01) / np.float32(index + 1))
        if way.floats:
            add_floats(parameters, contributions, unit)
        elif way.shards > 1:
            for stripes in aggregator.list_shards(way.shards):
                sums = aggregator.reduce(contributions, stripes, missing_samples=index % 3 * 7)
                aggregator.apply_sums(parameters, sums, unit)
        else:
            aggregate = aggregator.aggregate(contributions, missing_samples=index % 3 * 7)
            aggregator.apply(parameters, aggregate, unit)
    return hash_parameters(parameters, way.held_tier, way.hashed_tier)


def to_argument(way: Way) -> str:
    """The way as the argument of this program."""
    return json.dumps(asdict(way))


if __name__ == "__main__":
    sys.stdout.write(hash_after_rounds(Way(**json.loads(sys.argv[1]))))
