"""Random homes and a day in a home, on virtual peers with a model of 27,000 parameters."""

from __future__ import annotations

import gc
import multiprocessing
import traceback
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import partial

import click

from lab.bench.figures import Figure
from lab.virtual.homes import FAULTS, Household, play_home
from lab.virtual.machine import Machine
from lab.virtual.scenes import ADAMW, tiny_run
from lab.virtual.world import World, open_world

_HOUR_S, _LONGEST_OUTAGE_S = 3600, 1200
_TOKENS_PER_S = 2.0
"""Rounds of about 40 s."""
_STORE_BYTES, _KEPT_BLOCKS = 16 << 20, 128
"""Small, so that both are full long before the second half."""


def play_homes(first_seed: int, count: int, jobs: int) -> Iterator[Figure]:
    """Play homes in so many processes, and print each failure. A single home prints its logs."""
    seeds = range(first_seed, first_seed + count)
    play = partial(_find_failure, prints_logs=count == 1)
    failures = 0
    with ProcessPoolExecutor(jobs, multiprocessing.get_context("spawn")) as pool:
        outcomes = map(play, seeds) if min(jobs, count) == 1 else pool.map(play, seeds)
        for done, failure in enumerate(outcomes, 1):
            if failure is not None:
                failures += 1
                click.echo(failure, err=True)
            if done % 50 == 0:
                click.echo(f"{done} of {count} homes, {failures} failed", err=True)
    yield Figure("homes", count)
    yield Figure("failed", failures, most=0)


def _find_failure(seed: int, *, prints_logs: bool) -> str | None:
    with open_world(seed) as world:
        try:
            play_home(world)
        except Exception as error:  # noqa: BLE001 - every kind is a finding
            cause = traceback.format_exc() if prints_logs else f"{error!r:.300}"
            command = f"tools/bench home random --homes 1 --seed {seed}"
            return f"home {seed} failed after {world.now_s:.0f} s: {cause}\n  repeat it: {command}"
        finally:
            if prints_logs:
                click.echo(_merge_logs(world), err=True)
    return None


def _merge_logs(world: World) -> str:
    """Return the machines' hardware, and their logs in the order of time."""
    hardware = [
        f"{m}: tier {m.options.tier}, {m.device.tokens_per_s:g} tokens/s, {m.link.mbit:g} Mbit/s"
        for m in world.machines
    ]
    lines = [f"{machine} {line}" for machine in world.machines for line in machine.log]
    return "\n".join(hardware + sorted(lines, key=lambda line: float(line.split()[1])))


def play_day(seed: int, hours: int) -> Iterator[Figure]:
    """Compare the last third with the second. The first machine is never restarted."""
    with open_world(seed) as world:
        machines = [world.add(store_bytes=_STORE_BYTES, kept_blocks=_KEPT_BLOCKS) for _ in range(5)]
        for machine in machines:
            machine.device.tokens_per_s = _TOKENS_PER_S
        world.start_run(tiny_run(*ADAMW))
        home, sizes = Household(world, machines), []
        for hour in range(1, hours + 1):
            fault, first_round = FAULTS[hour % len(FAULTS)], world.last_round
            victim = world.rng.choice(machines if fault in ("sleep", "partition") else machines[1:])
            home.wait_until((hour - 0.6) * _HOUR_S)
            home.strike(victim, fault)
            home.wait_until(world.now_s + world.rng.uniform(10, _LONGEST_OUTAGE_S))
            home.heal(victim)
            home.wait_until(hour * _HOUR_S)
            sizes.append((_count_objects(world), max(map(_count_disk_bytes, machines))))
            rounds = world.last_round - first_round
            click.echo(f"hour {hour}, {fault}: {rounds} rounds, {sizes[-1]}", err=True)
        world.expect_one_root()
        yield Figure("rounds", world.last_round + 1)
    third = hours // 3
    for place, name in enumerate(("objects", "disk")):
        before, after = (max(s[place] for s in sizes[n * third : (n + 1) * third]) for n in (1, 2))
        yield Figure(f"{name}.growth", after / before, "times", most=1.1)


def _count_objects(world: World) -> int:
    """Count the process's containers, less what only the harness remembers."""
    world.forget_history()
    gc.collect()
    return len(gc.get_objects())


def _count_disk_bytes(machine: Machine) -> int:
    """Count a peer's files for its run. Its event log is rotated at 64 MiB."""
    files = (path for path in (machine.options.home / "runs").rglob("*") if path.is_file())
    return sum(path.stat().st_size for path in files)
