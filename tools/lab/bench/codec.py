"""Measure the time to compute, encode, decode and apply a sign update.

    tools/bench codec                        # the 25M shape, 4 peers
    tools/bench codec --config configs/nano.toml --repeats 3

`codec.step` is the local Muon step plus sign selection, `codec.write` and `codec.read` are encoding
and decoding, and `codec.apply` applies one round of all peers' encoded updates, including outlier
filters and reputation. Gradients are noise; earlier rounds bring the sign density to its level in
training.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import click
import torch

from lab.bench.report import report, time_in_turns
from lab.localnet.options import config_option
from psyche_p2p.codec import (
    SignUpdate,
    compute_bound_bits,
    decode_signs,
    encode_signs,
    iterate_signs,
)
from psyche_p2p.config import load_run_config
from psyche_p2p.ids import PeerId, Tier
from psyche_p2p.model.nn.transformer import initial_state
from psyche_p2p.optim.aggregation import Contribution
from psyche_p2p.optim.optimizer import SignMuon

_RATE = 1e-3
_EARLIER_ROUNDS = 12
_SHARED = 0.5  # of every peer's gradient, so that peers agree about as often as in training


@dataclass(frozen=True, slots=True)
class _EncodedSigns:
    """An encoded sign update, as a trainer reads it from a blob."""

    sections: dict[str, bytes]
    size: int

    def segments(self) -> Iterator[SignUpdate]:
        return iterate_signs(self.sections, self.size)


@click.command(help=__doc__, epilog="Example: tools/bench codec --config nano --repeats 3")
@config_option("nanogpt-20m")
@click.option("--peers", default=4, show_default=True)
@click.option("--repeats", default=7, show_default=True)
@click.option("--threads", default=2, show_default=True)
def bench(path: Path, peers: int, repeats: int, threads: int) -> None:
    torch.set_num_threads(threads)
    config = load_run_config(path)
    generator = torch.Generator().manual_seed(0)
    state = initial_state(config.model, seed=0)

    def draw() -> dict[str, torch.Tensor]:
        return {n: torch.randn(value.shape, generator=generator) for n, value in state.items()}

    shared = draw()
    contributions, size = [], sum(value.numel() for value in state.values())
    for peer in range(peers):
        optimizer = SignMuon(
            config.optimizer, config.model, {n: v.clone() for n, v in state.items()}
        )
        for index in range(_EARLIER_ROUNDS):
            own = draw()
            gradients = {name: own[name].lerp_(shared[name], _SHARED) for name in own}
            signs = _run_round(optimizer, index, gradients)
            optimizer.forget_before(index + 1)
        sections = encode_signs(signs, size)
        contributions.append(
            Contribution(Tier(0), _EncodedSigns(sections, size), PeerId(str(peer)))
        )
    seconds = time_in_turns(
        {
            "step": lambda: _run_round(optimizer, _EARLIER_ROUNDS, gradients),
            "write": lambda: encode_signs(signs, size),
            "read": lambda: decode_signs(sections, size),
            "apply": lambda: optimizer.apply(_EARLIER_ROUNDS, contributions, _RATE),
        },
        repeats,
    )
    for name, runs in seconds.items():
        milliseconds = round(1e3 * statistics.median(runs), 1)
        report(f"codec.{name}", milliseconds, "ms", peers=peers, threads=threads, parameters=size)
    size_bytes = sum(map(len, sections.values()))
    ratio = round(8 * size_bytes / compute_bound_bits(signs, size), 4)
    share = round(len(signs) / size, 4)
    report("codec.bound_ratio", ratio, "", bytes=size_bytes, density=share)


def _run_round(optimizer: SignMuon, index: int, gradients: dict[str, torch.Tensor]) -> SignUpdate:
    optimizer.begin_round(0, index, _RATE)
    optimizer.step(gradients)
    return optimizer.make_update(index)
