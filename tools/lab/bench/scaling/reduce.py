"""Measure the CPU time to reduce, validate and apply one full stripe, against the number of peers.

The stripe has 2^19 parameters of a hidden matrix. Updates are noise of 2 bits a parameter. Reducing
includes decoding the pieces and encoding the sum. Applying is a step of AdamW, without hashing.
"""

from __future__ import annotations

import time
from collections.abc import Callable

import click
import numpy as np

from lab.bench.report import report
from psyche_p2p.codec import BLOCK, Quantized, Stripe, quantize
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.config import ModelConfig, OptimizerConfig
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.optim.aggregation import PeerUpdate, WeightedMean, list_stripes
from psyche_p2p.optim.optimizer import Step
from psyche_p2p.optim.replica import Replica

MAX_REDUCE_S, MAX_PEERS = 1.0, 128
_MODEL = ModelConfig(
    vocab_size=256,
    hidden_size=2048,
    intermediate_size=1024,
    num_layers=1,
    num_attention_heads=16,
    num_key_value_heads=16,
    max_seq_len=64,
)
_BITS = 2
_REPEATS = 3


def _draw_updates(stripe: Stripe, count: int) -> list[PeerUpdate]:
    rng, counts_b, updates = np.random.default_rng(0), stripe.count_values(UNIVERSAL), []
    for number in range(count):
        values_bk = rng.standard_normal((len(counts_b), BLOCK), np.float32)
        encoded = quantize(values_bk, counts_b, _BITS).encode()
        updates.append(PeerUpdate(UNIVERSAL, {stripe.index: encoded}, weight=1 + number % 4))
    return updates


def _time_cpu(work: Callable[[], object]) -> float:
    seconds = []
    for _ in range(_REPEATS):
        began = time.process_time()
        work()
        seconds.append(time.process_time() - began)
    return round(min(seconds), 4)


def _measure(peers: int) -> float:
    """Report the figures for so many peers, and return the time to reduce."""
    stripe = next(
        stripe
        for stripe in list_stripes(_MODEL, 2)
        if list(stripe.rows) == ["model.layers.0.mlp.up_proj.weight"]
    )
    updates, blocks = _draw_updates(stripe, peers), stripe.count_blocks(UNIVERSAL)
    replica = Replica(OptimizerConfig(name="adamw"), _MODEL, UNIVERSAL)

    def reduce() -> bytes:
        return WeightedMean(_MODEL, updates).reduce(stripe, _BITS).encode()

    def apply() -> None:
        mean_n = stripe.unpack(Quantized.decode(data, blocks).expand(), UNIVERSAL)
        replica.step([(stripe, mean_n)], Step(1e-3))

    data = reduce()
    seconds = {
        "reduce": _time_cpu(reduce),
        "validate": _time_cpu(lambda: Quantized.decode(data, blocks).compute_squared_norm()),
        "apply": _time_cpu(apply),
    }
    for name, value in seconds.items():
        report(f"reduce.{name}", value, "CPU s", peers=peers, parameters=blocks * BLOCK)
    return seconds["reduce"]


@click.command(help=__doc__, epilog="Example: tools/bench reduce --peers 128 --check")
@click.option(
    "--peers",
    type=click.IntRange(1, 1024),
    multiple=True,
    default=(8, 32, 128, 256),
    help="Repeatable.",
)
@click.option(
    "--check", is_flag=True, help=f"Fail if up to {MAX_PEERS} peers take over {MAX_REDUCE_S:g} s."
)
def bench(peers: tuple[int, ...], check: bool) -> ExitCode:
    are_slow = [_measure(count) > MAX_REDUCE_S and count <= MAX_PEERS for count in peers]
    return ExitCode.INVALID if check and any(are_slow) else ExitCode.OK
