"""Random fault scenarios, on virtual peers with a model of 27,000 parameters."""

import gc
import multiprocessing
import traceback
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from functools import partial

import click

from lab.bench.figures import Figure
from lab.virtual.collusions import play_collusion
from lab.virtual.homes import play_home
from lab.virtual.world import World, open_world

_COLLUDING_DIGITS = (2, 5, 8)
"""The last digits of the seeds that have attackers."""
_FAILED = "failed"


def play_homes(first_seed: int, count: int, jobs: int) -> Iterator[Figure]:
    """Play homes in so many processes, and print each failure. A single home prints its logs."""
    seeds = range(first_seed, first_seed + count)
    play = partial(play_seed, prints_logs=count == 1)
    counts = Counter[str]()
    with ProcessPoolExecutor(jobs, multiprocessing.get_context("spawn")) as pool:
        outcomes = map(play, seeds) if min(jobs, count) == 1 else pool.map(play, seeds)
        for done, features in enumerate(outcomes, 1):
            counts.update(features)
            if done % 50 == 0:
                click.echo(f"{done} of {count} scenarios, {counts[_FAILED]} failed", err=True)
    yield Figure("scenarios", count)
    yield Figure(_FAILED, counts.pop(_FAILED, 0), most=0)
    for outcome in sorted(counts):
        yield Figure(outcome, counts[outcome])


def play_seed(seed: int, *, prints_logs: bool) -> list[str]:
    """Play one scenario, and return its outcome and features. A failure's cause is printed."""
    # Audits collect garbage. Spare them torch's objects, and those of earlier scenarios.
    gc.collect()
    gc.freeze()
    gc.set_threshold(50_000)  # peers make many objects, and few cycles
    with open_world(seed) as world:
        try:
            if seed % 10 in _COLLUDING_DIGITS:
                outcome = play_collusion(world)
            else:
                play_home(world, has_long_rounds=seed % 10 == 9)
                outcome = "no attackers: finished"
        except Exception as error:  # noqa: BLE001 - every kind is a finding
            cause = traceback.format_exc() if prints_logs else f"{error!r:.300}"
            command = f"tools/bench home random --homes 1 --seed {seed}"
            click.echo(f"seed {seed} failed after {world.now_s:.0f} s: {cause}", err=True)
            click.echo(f"  repeat it: {command}", err=True)
            return [_FAILED]
        finally:
            if prints_logs:
                click.echo(_merge_logs(world), err=True)
        return [outcome, *_list_steps(world)]


def _list_steps(world: World) -> Iterator[str]:
    if world.config is not None and world.config.optimizer.traits.has_local_steps:
        yield "with MuLoCo"
    if any(machine.device.rebased_rounds for machine in world.machines):
        yield "with MuLoCo and early steps"


def _merge_logs(world: World) -> str:
    """Return the machines' hardware, and their logs in the order of time."""
    hardware = [
        f"{m}: tier {m.options.tier}, {m.device.tokens_per_s:g} tokens/s, {m.link.mbit:g} Mbit/s"
        for m in world.machines
    ]
    return "\n".join([*hardware, world.merge_logs()])
