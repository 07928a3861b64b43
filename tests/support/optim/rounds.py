"""Rounds of portable random updates on a replica. It needs no torch, and runs as a program too.

python -m tests.support.optim.rounds '{"name": "adamw", "steps": 1000}'    # prints the roots
"""

import json
import sys
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from psyche_p2p.codec import BLOCK, Quantized, VectorLayout, quantize, take_corner
from psyche_p2p.common.ids import Tier
from psyche_p2p.config import ModelConfig, OptimizerConfig
from psyche_p2p.config.optimizers import StateDtype
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.model.spec.init import initial_values
from psyche_p2p.model.spec.schema import parameter_shapes
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.optim.aggregation import PeerUpdate, WeightedMean, list_stripes
from psyche_p2p.optim.optimizer import Step
from psyche_p2p.optim.replica import Replica
from tests.support.model.configs import tiny_config

MODEL = tiny_config(hidden_size=16, intermediate_size=40, num_layers=1, max_tier=2)
Arrays = Mapping[str, NDArray[np.float32]]
_TRAINERS = ((0, 900, ()), (1, 31, ()), (0, 70, (range(12), range(25, 33))))
"""The tier, the tokens and, for a helper, the neurons of each."""
SEQUENCE_LENGTH = 16
_IDLE_FROM = 5
"""From this step on the LM head has no gradient, so its moments decay towards subnormals."""


@dataclass(frozen=True)
class Way:
    """A way to take some steps. Only `name`, `steps`, `shards` and `dtype` change the result."""

    name: Literal["adamw", "muloco"] = "adamw"
    steps: int = 20
    shards: int = 1
    dtype: StateDtype = "float32"
    tier: int = 0
    restart_at: int = 0
    """Before this step, go on from a snapshot in a new replica."""
    flushes_to_zero: bool = False

    def to_argument(self) -> str:
        return json.dumps(asdict(self))


def draw_values(seed: int, tier: int = 0, model: ModelConfig = MODEL) -> dict[str, Any]:
    """Return about normal values with an RMS of 0.02, which agree across tiers and machines."""
    shapes = parameter_shapes(model, Tier(tier))
    return {
        name: take_corner(initial_values(model, seed, f"{name}.drawn", whole), shapes[name]).copy()
        for name, whole in parameter_shapes(model).items()
    }


def make_update(
    values: Arrays, tier: int = 0, bits: float = 8, shards: int = 1, **fields: Any
) -> PeerUpdate:
    """Quantize and encode an update of `MODEL`."""
    stripes = {}
    for stripe in list_stripes(MODEL, shards):
        blocks_bk = np.zeros((stripe.count_blocks(tier), BLOCK), np.float32)
        stripe.pack(stripe.take_strips(values), tier, blocks_bk)
        stripes[stripe.index] = quantize(blocks_bk, stripe.count_values(tier), bits).encode()
    return PeerUpdate(Tier(tier), stripes, **fields)


def compute_mean(*updates: PeerUpdate, tier: int = 0) -> dict[str, NDArray[np.float32]]:
    """Return the mean of some updates with one shard, by tensor."""
    mean = WeightedMean(MODEL, updates)
    parts = [mean.compute(stripe, Tier(tier)) for stripe in list_stripes(MODEL)]
    return VectorLayout.of(parameter_shapes(MODEL, Tier(tier))).split(np.concatenate(parts))


def make_replica(config: OptimizerConfig, tier: int = 0) -> Replica:
    replica = Replica(config, MODEL, Tier(tier), sequence_length=SEQUENCE_LENGTH)
    for name, values in draw_values(0, tier).items():
        replica.set_weight(name, values)
    return replica


def take_steps(way: Way) -> dict[str, Any]:
    """Return the log's roots after the steps, and the hash of all bytes that peers sent."""
    config = OptimizerConfig(name=way.name, weight_decay=0.1, state_dtype=way.dtype)
    sent = b""
    replica = make_replica(config, way.tier)
    for index in range(way.steps):
        if index == way.restart_at > 0:
            arrays, replica = replica.to_arrays(Tier(way.tier)), make_replica(config, way.tier)
            replica.load(arrays, Tier(way.tier), index)
        bits, updates, means = (1, 2, 4, 8)[index % 4], [], []
        for place, (tier, tokens, neurons) in enumerate(_TRAINERS):
            values = draw_values(3 * index + place + 1, tier)
            values["lm_head.weight"] *= index < _IDLE_FROM
            update = make_update(values, tier, bits, way.shards, weight=tokens, neurons=neurons)
            if way.name == "muloco":  # the first update goes furthest per step, and is clipped
                update = replace(update, local_steps=place + 1)
            updates.append(update)
        mean = WeightedMean(MODEL, updates)
        for stripe in list_stripes(MODEL, way.shards):
            data = mean.reduce(stripe, bits).encode()
            summed = Quantized.decode(data, stripe.count_blocks(UNIVERSAL)).expand()
            own_n = mean.compute(stripe, Tier(way.tier))
            means.append((stripe, stripe.unpack(summed, way.tier) if way.shards > 1 else own_n))
            sent = hash_bytes(b"".join((sent, data, *(u.stripes[stripe.index] for u in updates))))
        replica.step(means, Step(0.01 / (index + 1), 2, (9, 2, 4), 600 + 37 * index % 300))
    return {"roots": [root.hex() for root in replica.compute_roots()[0]], "sent": sent.hex()}


if __name__ == "__main__":
    chosen = Way(**json.loads(sys.argv[1]))
    if chosen.flushes_to_zero:
        import torch

        torch.set_flush_denormal(True)
        assert np.float32(1e-30) * np.float32(1e-10) == 0, "numpy shares the thread's mode"
    json.dump(take_steps(chosen), sys.stdout)
