"""Fifty rounds of applying random votes, in one of many ways; run as a program too.

    python -m tests.optim.rounds '{"threads": 2}'      # prints the hash of the parameters

The hash is that of the smallest tier's part, so that peers of all tiers can be compared.
"""

from __future__ import annotations

import json
import random
import sys
from collections.abc import Sequence
from dataclasses import asdict, dataclass

import numpy as np
import torch
from torch import Tensor

from psyche_p2p.codec import SignUpdate, VectorLayout, map_positions
from psyche_p2p.hashing import hash_parts
from psyche_p2p.ids import Tier
from psyche_p2p.model.spec.schema import parameter_shapes
from psyche_p2p.optim.aggregation import Contribution, SignAggregator
from tests.codec.builders import make_votes
from tests.model.configs import tiny_config

MODEL = tiny_config()
ROUNDS = 50
PEER_TIERS = (0, 1, 2, 0, 0)


@dataclass(frozen=True)
class Way:
    """How to apply; every way but those with `floats` must end in the same bits."""

    floats: bool = False
    threads: int = 1
    shuffled: bool = False
    held_tier: int = 0
    hashed_tier: int = 2


def add_floats(vector: Tensor, contributions: Sequence[Contribution], unit: float) -> None:
    """What must not be done: adding up what each peer wants, as floats, in the peers' order."""
    for one in contributions:
        positions, held = map_positions(one.votes.positions, make_layout(one.tier), make_layout(0))
        steps = one.votes.signs[held] * np.float32(unit / len(contributions))
        vector.index_add_(0, torch.from_numpy(positions), torch.from_numpy(steps))


def make_layout(tier: int) -> VectorLayout:
    return VectorLayout.of(parameter_shapes(MODEL, Tier(tier)))


def make_parameters(tier: int) -> Tensor:
    """The same values at every tier, as far as it reaches.

    From integers: torch.randn gives other bits where it has other vector instructions.
    """
    whole = make_layout(0)
    integers = np.random.default_rng(0).integers(-(1 << 20), 1 << 20, whole.size)
    _, held = map_positions(np.arange(whole.size), whole, make_layout(tier))
    return torch.from_numpy(integers[held].astype(np.float32)) / (1 << 20)


def make_contributions(tiers: Sequence[int], seed: int, share: float = 0.2) -> list[Contribution]:
    """Votes of peers that mostly agree, as honest ones do."""
    generator = np.random.default_rng(seed)
    wanted = make_votes(make_layout(0).size, generator, share)
    return [_make_contribution(Tier(tier), wanted, generator) for tier in tiers]


def _make_contribution(
    tier: Tier, wanted: SignUpdate, generator: np.random.Generator
) -> Contribution:
    positions, held = map_positions(wanted.positions, make_layout(0), make_layout(tier))
    said = generator.random(len(positions)) < 0.7
    down = wanted.down[held] ^ (generator.random(len(positions)) < 0.3)
    return Contribution(tier, SignUpdate(positions[said], down[said]))


def hash_parameters(parameters: Tensor, held: int, hashed: int = 2) -> str:
    """The hash of a tier's part of the parameters."""
    layout = make_layout(held)
    _, chosen = map_positions(np.arange(layout.size), layout, make_layout(hashed))
    return hash_parts("test parameters", parameters.numpy()[chosen].tobytes()).hex()


def hash_after_rounds(way: Way) -> str:
    """Fifty rounds at a falling unit, from fixed seeds."""
    torch.set_num_threads(way.threads)
    counter = SignAggregator(MODEL, Tier(way.held_tier))
    parameters = make_parameters(way.held_tier)
    for index in range(ROUNDS):
        share = 0.2 if index % 2 else 0.02  # with few votes, many tokens have one peer's alone
        contributions = make_contributions(PEER_TIERS, seed=index, share=share)
        if way.shuffled:
            random.Random(index).shuffle(contributions)
        unit = float(np.float32(0.01) / np.float32(index + 1))
        if way.floats:
            add_floats(parameters, contributions, unit)
        else:
            counter.apply(parameters, counter.count(contributions), unit)
    return hash_parameters(parameters, way.held_tier, way.hashed_tier)


def to_argument(way: Way) -> str:
    """The way as the argument of this program."""
    return json.dumps(asdict(way))


if __name__ == "__main__":
    sys.stdout.write(hash_after_rounds(Way(**json.loads(sys.argv[1]))))
