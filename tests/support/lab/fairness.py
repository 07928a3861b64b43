"""Simulated runs in which as many peers as consensus tolerates keep up an attack."""

import math
from collections.abc import Sequence
from dataclasses import replace
from functools import cache
from itertools import pairwise
from statistics import median

from lab.attacks.catalogue import SIMULATED, Attack
from lab.sim.network import LinkModel
from lab.sim.schedule import SHARD_ATTACKS, Schedule
from lab.sim.world import SEQUENCE_LENGTH, World

from psyche_p2p.coordinator import committee_at, compute_quorum, max_faulty

LIMIT_MS = 30_000
"""For a round, at most."""
LINKS = LinkModel(latency_ms=20, jitter_ms=5)
ONE_GROUP_ATTACKS = [attack for attack in SIMULATED if attack not in SHARD_ATTACKS]
_WITHHOLDING = {Attack.LAZY_WITNESS, Attack.FALSE_SIZE, Attack.SILENT_ONCE_WARM, Attack.SPORADIC}
"""The attacks that make witnesses wait in round after round."""
_MAX_SLOWDOWN = 4


def with_training_time(schedule: Schedule, seconds: float) -> Schedule:
    """Give all peers this time for two samples.

    A witness waits two seconds at least, so only longer rounds show how its wait grows with them.
    It also waits for an audit's turn, which simulated trainers do not take.
    """
    speeds = (round(2 * SEQUENCE_LENGTH / seconds),) * schedule.peers
    return replace(
        schedule, speeds=speeds, claimed_speeds=speeds, max_round_s=60.0, audit_fraction=0.0
    )


def make_world(peers: int, rounds: int, *attacks: Attack, byzantine: Sequence[int] = ()) -> World:
    """Set up a run in which `byzantine`, by default the last f peers, run these attacks."""
    count = max_faulty(peers) if attacks else 0
    attackers = tuple((index, attacks) for index in byzantine or range(peers)[::-1][:count])
    schedule = Schedule(seed=0, peers=peers, rounds=rounds, links=LINKS, byzantine=attackers)
    if Attack.RUNAWAY in attacks:  # it goes silent once accused, which must be in ten rounds
        schedule = replace(schedule, audit_fraction=0.5)
    if not _WITHHOLDING.isdisjoint(attacks):
        schedule = with_training_time(schedule, 1)
    return World(schedule)


def list_durations_ms(world: World) -> list[int]:
    """List how long each round was the oldest open one."""
    steps = pairwise(world.peers[0].disk.states)
    return [
        after.time_ms - before.head_since_ms
        for before, after in steps
        if after.closed_count > before.closed_count
    ]


def honest_ms(peers: int) -> float:
    """Return the median round duration without attackers."""
    return _measure_calm_ms(make_world(peers, 20).schedule)


@cache
def _measure_calm_ms(schedule: Schedule) -> float:
    world = World(schedule)
    world.run(20 * LIMIT_MS)
    return median(list_durations_ms(world))


def measure_slowdown(world: World) -> float:
    """Return the slowest round after the tenth, as a multiple of a round without attackers."""
    calm_ms = _measure_calm_ms(replace(world.schedule, rounds=20, byzantine=()))
    return max(list_durations_ms(world)[10:], default=math.inf) / calm_ms


def is_fair(world: World, most_slowdown: float = _MAX_SLOWDOWN) -> bool:
    """Return True if honest peers stayed active and a quorum, and no round was very slow."""
    state = world.peers[0].state
    honest = {peer.keys.peer for peer in world.peers if peer.is_honest}
    voters = committee_at(state)
    return (
        honest <= {member.peer for member in state.active_members}
        and len(honest.intersection(voters)) >= compute_quorum(len(voters))
        and measure_slowdown(world) < most_slowdown
    )
