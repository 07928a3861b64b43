"""The rounds until an ejection, on virtual peers with a tiny model and the default audits."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import product
from pathlib import Path
from statistics import median

import click
import torch

from lab.attacks.catalogue import Attack
from lab.bench.figures import Figure, Result, print_figures, remember, seed_option, shared_options
from lab.bench.network import bench_folder
from lab.virtual.machine import Machine
from lab.virtual.scenes import (
    start_with_attacker,
)
from lab.virtual.world import World, open_world
from psyche_p2p.common.errors import ExitCode, Rejected
from psyche_p2p.common.events import MemberChanged

_MOST_ROUNDS = {Attack.OTHER_TEXT: 50, Attack.CONSTANT_PUSH: 15}
"""The bounds on the median rounds until ejection, of a steady cheater and of a saboteur."""
_PATIENCE_ROUNDS = 250
_PATIENCE_S = 3600.0


def _seeded(seed: int) -> tuple[str, ...]:
    return f"run.seed={seed}", f"data.shuffle_seed={seed}"


def _until(world: World, condition: Callable[[], object]) -> None:
    """Pass time until a condition holds. The last machine attacks, and may be ejected meanwhile."""
    attacker = world.machines[-1]
    world.until(lambda: condition() or (attacker.process and attacker.process.done()), _PATIENCE_S)
    if not condition():
        with suppress(Rejected):
            world.until_exit(attacker)
        world.until(condition, _PATIENCE_S)


def _until_round(world: World, index: int) -> None:
    _until(world, lambda: world.last_round >= index)


def time_ejection(seed: int, machines: int, attack: Attack) -> Result:
    """Return the rounds from an attack's start, at any point of the audits' cycle, to ejection."""
    with open_world(seed) as world:
        founder, *_, attacker = start_with_attacker(world, (0,) * machines, *_seeded(seed))
        _until_round(world, first := 4 + world.rng.randrange(20))
        attacker.attack(attack)
        _until(world, lambda: _is_ejected(founder) or world.last_round >= first + _PATIENCE_ROUNDS)
        return {"rounds": world.last_round - first, "is_ejected": _is_ejected(founder)}


def _is_ejected(observer: Machine) -> bool:
    return bool(observer.seen(MemberChanged, what="ejected"))


@click.command(epilog="Example: tools/bench audits ejection --quick --check")
@click.option(
    "--machines",
    "sizes",
    type=click.IntRange(2),
    multiple=True,
    default=(3,),
    show_default=True,
    help="The number of machines. Repeatable.",
)
@seed_option
@shared_options
def ejection(
    sizes: Sequence[int], seed: int, quick: bool, keep: Path | None, as_json: bool, check: bool
) -> ExitCode:
    """Measure how many rounds equal machines need to eject a cheater or a saboteur.

    The cheater always trains on other text. The saboteur pushes the weights in one direction, as
    far as the norm bound allows. Each case runs 20 seeds, starting at --seed. That takes about
    eight CPU minutes for three machines. --quick runs 5 seeds.
    """
    torch.set_num_threads(1)

    def measure(folder: Path, machines: int, attack: Attack) -> Iterator[Figure]:
        name = f"{machines}.{attack.value}"
        runs = [
            remember(folder, f"ejection-{name}-{s}", partial(time_ejection, s, machines, attack))
            for s in range(seed, seed + (5 if quick else 20))
        ]
        rounds = [run["rounds"] for run in runs]
        yield Figure(f"{name}.median", median(rounds), "rounds", most=_MOST_ROUNDS[attack])
        yield Figure(f"{name}.longest", max(rounds), "rounds")
        yield Figure(f"{name}.escaped", sum(not run["is_ejected"] for run in runs), most=0)

    with bench_folder(keep) as folder:
        cases = product(sizes, _MOST_ROUNDS)
        figures = (figure for case in cases for figure in measure(folder, *case))
        return print_figures("audits.ejection", figures, as_json, check)
