"""Measure the CPU time to reduce, validate and apply one full stripe, against the number of peers.

The stripe has 2^19 parameters of a hidden matrix. Updates are synthetic: 8% of the parameters have
a sign, and two peers' common signs agree in 54%. Reducing includes decoding the pieces and encoding
the sum.
"""

from __future__ import annotations

import time
from collections.abc import Callable

import click
import numpy as np

from lab.bench.report import report
from psyche_p2p.blobs.shards import StripedSigns
from psyche_p2p.codec import SignUpdate, Stripe, StripeSum
from psyche_p2p.codec.signs import pack_signs
from psyche_p2p.config import ModelConfig
from psyche_p2p.errors import ExitCode
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.optim.aggregation import Contribution, SignAggregator, is_too_sharp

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
_DENSITY, _CONTRARY = 0.08, 0.36
_REPEATS = 3


def _draw_updates(stripe: Stripe, count: int) -> list[Contribution[StripedSigns]]:
    rng, size, updates = np.random.default_rng(0), stripe.largest.size, []
    common = rng.random(size) < 0.5
    for number in range(count):
        positions = np.flatnonzero(rng.random(size, np.float32) < _DENSITY)
        signs = SignUpdate(positions, common[positions] ^ (rng.random(len(positions)) < _CONTRARY))
        piece = StripedSigns(UNIVERSAL, [(stripe, memoryview(pack_signs(signs, size)))])
        updates.append(Contribution(UNIVERSAL, piece, weight=1 + number % 4))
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
    aggregator = SignAggregator(_MODEL, UNIVERSAL)
    stripe = next(
        stripe
        for stripe in aggregator.list_shards(2)[0]
        if list(stripe.largest.shapes) == ["model.layers.0.mlp.up_proj.weight"]
    )
    updates, vector = _draw_updates(stripe, peers), np.zeros(aggregator.layout.size, np.float32)

    def reduce() -> bytes:
        return next(aggregator.reduce(updates, [stripe])).encode()

    data = memoryview(reduce())
    seconds = {
        "reduce": _time_cpu(reduce),
        "validate": _time_cpu(lambda: is_too_sharp(StripeSum.decode(data, stripe, peers))),
        "apply": _time_cpu(
            lambda: aggregator.apply_sums(vector, [StripeSum.decode(data, stripe, peers)], 1.0)
        ),
    }
    for name, value in seconds.items():
        report(f"reduce.{name}", value, "CPU s", peers=peers, parameters=stripe.largest.size)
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
