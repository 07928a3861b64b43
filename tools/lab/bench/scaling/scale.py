"""Simulate the traffic and round time of MuLoCo against the number of peers.

The round protocol and consensus are the real code. Time, connections and compute are simulated,
updates have a size but no content, and there are no audits. Traffic counts one copy of each gossip
message, and no transport overhead. With `--batch-s 1`, the bandwidth determines the round time.
"""

import gc
import random
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import click

from lab.bench.report import report
from lab.sim.duties import TOKENS_PER_S
from lab.sim.network import LinkModel
from lab.sim.schedule import Schedule
from lab.sim.world import SEQUENCE_LENGTH, World
from psyche_p2p.common.errors import LocalError

MAX_BITS, MAX_GROWTH, MIN_BUSY, MAX_RATIO = 11.8, 1.15, 0.75, 1.5
BITS = 2
"""MuLoCo's updates on such links, as the witnesses choose them."""
GPU_FLOPS = 50e12
"""Converts training time to tokens, at 6 operations a parameter and token."""
APPLY_S = 10e-9
REDUCE_S = 13e-9
"""A peer's time for its shard, per parameter of the whole model."""
_STRIPE = 1 << 19
_BYTES_PER_MS = 125  # at 1 Mbit/s
_MAX_ROUND_S = 86_400.0


@dataclass(frozen=True, slots=True)
class Scenario:
    """A run of equal trainers without faults."""

    peers: int
    parameters: float = 1e9
    batch_s: float = 2100.0
    rounds: int = 3
    """The first only starts the clock."""
    downlink: int = 100
    uplink: int = 20
    slow_uplink: int = 0
    """The uplink of a quarter of the peers, in Mbit/s like the others; 0 if they are equal."""
    group_size: int = 4
    seed: int = 0

    def make_schedule(self) -> Schedule:
        slow = random.Random(self.seed).sample(range(self.peers), self.peers // 4)
        slow_uplink = self.slow_uplink or self.uplink
        uplinks = (slow_uplink if peer in slow else self.uplink for peer in range(self.peers))
        return Schedule(
            seed=self.seed,
            peers=self.peers,
            rounds=self.rounds,
            links=LinkModel(bandwidth_bytes_per_ms=self.downlink * _BYTES_PER_MS),
            uplinks=tuple(uplink * _BYTES_PER_MS for uplink in uplinks),
            optimizer="muloco",
            bits=BITS,
            parameters=round(self.parameters),
            apply_ms=round(self.parameters * APPLY_S * 1000),
            reduce_ms=round(self.parameters * REDUCE_S * 1000),
            stripe_count=max(self.peers, round(self.parameters / _STRIPE)),
            group_size=self.group_size,
            batch_ms=round(1000 * self.batch_s),
            samples=self.peers * max(1, round(self.batch_s * TOKENS_PER_S / SEQUENCE_LENGTH)),
            max_round_s=_MAX_ROUND_S,
            audit_fraction=0.0,
        )


@dataclass(frozen=True, slots=True)
class Figures:
    """Means over the rounds of a run."""

    round_s: float
    busy: float
    """The share of the time that trainers spend on updates that are accepted."""
    sent_bits: float
    received_bits: float
    """Bits a parameter, for the peer that has most."""
    gossip_bits: float
    """The part of both that is not blobs."""
    blocks: float
    cpu_ms: float
    """Of one peer's protocol code and its simulation, without arithmetic on updates."""


def measure(scenario: Scenario) -> Figures:
    """Simulate a scenario; raise LocalError if it violates an invariant or does not finish."""
    world, began_s = World(scenario.make_schedule()), time.process_time()
    result = world.run(round(1000 * _MAX_ROUND_S * (scenario.rounds + 1)))
    if not result.is_finished:
        cause = result.violations[0].rule if result.violations else "the run did not finish"
        raise LocalError(f"{scenario.peers} peers: {cause}", "look into it with tools/sim")
    states, rounds, transfers = world.peers[0].disk.states, result.rounds_decided, world.transfers
    closing = {int(state.closed_count): state for state in reversed(states)}
    first, last = closing[1], closing[rounds]
    round_s = (last.time_ms - first.time_ms) / 1000 / (rounds - 1)
    accepted = sum(len(closing[index + 1].closed_rounds[-1].accepted) for index in range(rounds))
    to_bits = 8 / rounds / scenario.parameters
    gossip = world.network.byte_count / scenario.peers
    return Figures(
        round_s=round_s,
        busy=accepted / rounds / scenario.peers * min(1, scenario.batch_s / round_s),
        sent_bits=(max(transfers.sent_bytes.values()) + gossip) * to_bits,
        received_bits=(max(transfers.received_bytes.values()) + gossip) * to_bits,
        gossip_bits=gossip * to_bits,
        blocks=(last.height - first.height) / (rounds - 1),
        cpu_ms=1000 * (time.process_time() - began_s) / rounds / scenario.peers,
    )


def find_misses(equal: dict[int, Figures], slow: dict[int, Figures]) -> Iterator[str]:
    """Yield the missed bars, given the figures by number of peers."""
    for peers, figures in equal.items():
        if (bits := max(figures.sent_bits, figures.received_bits)) > MAX_BITS:
            yield f"one of {peers} peers moves {bits:.2f} bits a parameter"
        if figures.busy < MIN_BUSY:
            yield f"{peers} trainers are busy {figures.busy:.2f} of the time"
        if peers in slow and slow[peers].round_s > MAX_RATIO * figures.round_s:
            yield f"slow uplinks make the rounds of {peers} peers take {slow[peers].round_s:.0f} s"
    fewest, most = equal[min(equal)], equal[max(equal)]
    for name in ("sent_bits", "received_bits", "round_s"):
        if (growth := getattr(most, name) / getattr(fewest, name)) > MAX_GROWTH:
            yield f"{name} grows {growth:.2f} times from {min(equal)} to {max(equal)} peers"


def _measure_and_report(scenario: Scenario) -> Figures:
    figures = measure(scenario)
    details: dict[str, Any] = {"peers": scenario.peers, "slow_uplink": scenario.slow_uplink}
    tokens = scenario.batch_s * GPU_FLOPS / (6 * scenario.parameters)
    for name, value, unit in (
        ("round", figures.round_s, "s"),
        ("busy", figures.busy, ""),
        ("sent", figures.sent_bits, "bits/parameter"),
        ("received", figures.received_bits, "bits/parameter"),
        ("sent_per_token", figures.sent_bits * scenario.parameters / 8 / tokens, "bytes/token"),
        ("gossip", figures.gossip_bits, "bits/parameter"),
        ("blocks", figures.blocks, "blocks/round"),
        ("cpu", figures.cpu_ms, "ms/round"),
    ):
        report(f"scale.{name}", round(value, 3), unit, **details)
    gc.collect()
    return figures


@click.command(help=__doc__, epilog="Example: tools/bench scale --peers 8 --peers 32 --batch-s 1")
@click.option(
    "--peers",
    multiple=True,
    type=click.IntRange(2, 256),
    default=(32, 128, 256),
    show_default=True,
    help="A number of peers to simulate. Repeatable.",
)
@click.option(
    "--parameters",
    type=click.FloatRange(1e6, 1e10),
    default=1e9,
    show_default=True,
    help="The model's number of parameters.",
)
@click.option(
    "--batch-s",
    type=click.FloatRange(0.1, 14_400),
    default=2100.0,
    show_default=True,
    help="The seconds of compute in a round.",
)
@click.option(
    "--rounds",
    type=click.IntRange(2, 16),
    default=3,
    show_default=True,
    help="The number of rounds.",
)
@click.option(
    "--downlink",
    type=click.IntRange(1),
    default=100,
    show_default=True,
    help="Download bandwidth in Mbit/s.",
)
@click.option(
    "--uplink",
    type=click.IntRange(1),
    default=20,
    show_default=True,
    help="Upload bandwidth in Mbit/s.",
)
@click.option(
    "--slow-uplink",
    type=click.IntRange(0),
    default=5,
    show_default=True,
    help="Run again with a quarter of the peers at this upload bandwidth in Mbit/s. 0 skips that"
    " run.",
)
@click.option(
    "--group-size",
    type=click.IntRange(2, 256),
    default=4,
    show_default=True,
    help="The number of peers that sum each shard. With 256, every peer fetches every update.",
)
@click.option("--seed", type=int, default=0, show_default=True, help="The random seed.")
@click.option(
    "--check",
    is_flag=True,
    help=f"Fail above {MAX_BITS} bits a parameter, a growth of {MAX_GROWTH} with the peers or of "
    f"{MAX_RATIO} with slow uplinks, or if trainers are busy less than {MIN_BUSY} of the time.",
)
def bench(peers: Sequence[int], slow_uplink: int, check: bool, **options: Any) -> None:
    gc.set_threshold(50_000)  # millions of objects, and hardly a cycle among them
    equal, slow = {}, {}
    for count in peers:
        scenario = Scenario(count, **options)
        equal[count] = _measure_and_report(scenario)
        if slow_uplink:
            slow[count] = _measure_and_report(replace(scenario, slow_uplink=slow_uplink))
    if check and (misses := list(find_misses(equal, slow))):
        raise LocalError("; ".join(misses), "compare with docs/benchmarks.md")
