"""The parts that play whole runs on virtual peers, with a tiny model and the default audits."""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import median

import click
import torch

from lab.attacks.catalogue import Attack
from lab.bench.figures import Figure, Result, print_figures, remember, seed_option, shared_options
from lab.bench.network import bench_folder
from lab.virtual.machine import Machine
from lab.virtual.scenes import (
    ADAMW,
    ROUND_TOKENS,
    lasting,
    start_run,
    start_with_attacker,
)
from lab.virtual.world import World, open_world
from psyche_p2p.common.errors import ExitCode, Rejected
from psyche_p2p.common.events import Audited, MemberChanged, PhaseEntered, Rewound, RoundClosed

MOST_ROUNDS = {Attack.OTHER_TEXT: 50, Attack.CONSTANT_PUSH: 15}
"""The bounds on the median rounds until ejection, of a steady cheater and of a saboteur."""
MOST_ROUNDS_WITHOUT_JUDGE = 20
MOST_CLOSING_ROUNDS = 4
_PATIENCE_ROUNDS, _PATIENCE_S = 250, 3600.0


def _seeded(seed: int) -> tuple[str, ...]:
    return f"run.seed={seed}", f"data.shuffle_seed={seed}"


def until(world: World, condition: Callable[[], object]) -> None:
    """Pass time until a condition holds. The last machine attacks, and may be ejected meanwhile."""
    attacker = world.machines[-1]
    world.until(lambda: condition() or (attacker.process and attacker.process.done()), _PATIENCE_S)
    if not condition():
        with suppress(Rejected):
            world.until_exit(attacker)
        world.until(condition, _PATIENCE_S)


def _until_round(world: World, index: int) -> None:
    until(world, lambda: world.last_round >= index)


def count_audits(seed: int, audits: int) -> Result:
    """Have honest peers audit each other half of the time, while they come and go."""
    with open_world(seed) as world:
        changes = ("committee.audit_fraction=0.5", "rounds.epoch_s=150", *_seeded(seed))
        machines = start_run(world, (0, 0, 1), *changes, *(ADAMW if seed % 2 else ()))
        world.until_round(8)
        machines.append(world.join(world.add(0)))
        while len(seen := [event for m in machines for event in m.seen(Audited)]) < audits:
            world.until_training(*machines)
            world.pass_rounds(20)
            victim = world.rng.choice(machines)
            if world.rng.random() < 0.5:
                victim.kill_trainer()
            else:
                victim.kill()
                world.pass_rounds(3)
                victim.start()
        verdicts = [event.verdict for event in seen]
        return {name: verdicts.count(name) for name in ("pass", "fail", "abstain")}


@click.command(epilog="Example: tools/bench audits honest --quick --check")
@seed_option
@shared_options
def honest(seed: int, quick: bool, keep: Path | None, as_json: bool, check: bool) -> ExitCode:
    """Check that no honest peer is accused, with each optimizer, tiers, a join and restarts.

    Any accusation, ejection or disagreement on the parameters fails the benchmark, even without
    --check. The virtual peers run 800 audits, or 100 with --quick.
    """
    torch.set_num_threads(1)
    each = 50 if quick else 400
    with bench_folder(keep) as folder:
        seeds = (seed, seed + 1)
        runs = [
            remember(folder, f"honest-{each}-{s}", partial(count_audits, s, each)) for s in seeds
        ]
    figures = [
        Figure(
            name, sum(run[name] for run in runs), "audits", most=0 if name == "fail" else math.inf
        )
        for name in runs[0]
    ]
    return print_figures("audits.honest", figures, as_json, check)


def time_ejection(seed: int, machines: int, attack: Attack) -> Result:
    """Return the rounds from an attack's start, at any point of the audits' cycle, to ejection."""
    with open_world(seed) as world:
        founder, *_, attacker = start_with_attacker(world, (0,) * machines, *_seeded(seed))
        _until_round(world, first := 4 + world.rng.randrange(20))
        attacker.attack(attack)
        until(world, lambda: _is_ejected(founder) or world.last_round >= first + _PATIENCE_ROUNDS)
        return {"rounds": world.last_round - first, "is_ejected": _is_ejected(founder)}


def _is_ejected(observer: Machine) -> bool:
    return bool(observer.seen(MemberChanged, what="ejected"))


@click.command(epilog="Example: tools/bench audits ejection --quick --check")
@click.option(
    "--machines",
    "sizes",
    type=click.IntRange(2),
    multiple=True,
    help="The number of machines.  [default: 3, 8]",
)
@seed_option
@shared_options
def ejection(
    sizes: Sequence[int], seed: int, quick: bool, keep: Path | None, as_json: bool, check: bool
) -> ExitCode:
    """Measure how many rounds equal machines need to eject a cheater or a saboteur.

    The cheater always trains on other text. The saboteur pushes the weights in one direction, as
    far as the norm bound allows. Each case runs 20 seeds, starting at --seed. --quick runs 5 seeds,
    with three machines only.
    """
    torch.set_num_threads(1)

    def measure(folder: Path, machines: int, attack: Attack) -> Iterator[Figure]:
        name = f"{machines}.{attack.value}"
        runs = [
            remember(folder, f"ejection-{name}-{s}", partial(time_ejection, s, machines, attack))
            for s in range(seed, seed + (5 if quick else 20))
        ]
        rounds = [run["rounds"] for run in runs]
        yield Figure(f"{name}.median", median(rounds), "rounds", most=MOST_ROUNDS[attack])
        yield Figure(f"{name}.longest", max(rounds), "rounds")
        yield Figure(f"{name}.escaped", sum(not run["is_ejected"] for run in runs), most=0)

    with bench_folder(keep) as folder:
        cases = [
            (n, attack) for n in sizes or ((3,) if quick else (3, 8)) for attack in MOST_ROUNDS
        ]
        figures = (figure for case in cases for figure in measure(folder, *case))
        return print_figures("audits.ejection", figures, as_json, check)


def time_ejection_without_judge(world: World) -> int:
    """Return the rounds until a saboteur's ejection, if one of its two judges falls asleep."""
    founder, judge, saboteur = start_with_attacker(world, (0, 0, 0), *ADAMW, *_seeded(world.seed))
    first = world.last_round
    saboteur.attack(Attack.NEGATED)

    def is_alarmed(machine: Machine) -> bool:
        has_failed = bool(machine.seen(Audited, verdict="fail"))
        return has_failed or machine.has_logged("auditing a suspect")

    # at the worst moment: the judge still has its vote when the founder accuses
    world.until(lambda: is_alarmed(founder) or is_alarmed(judge))
    judge.close_lid()
    until(world, lambda: _is_ejected(founder) or world.last_round >= first + _PATIENCE_ROUNDS)
    return world.last_round - first


def is_late_cheater_ejected(world: World, rounds: int) -> bool:
    """Play a run of two, of which one trains on other text throughout the last third."""
    founder, cheater = start_with_attacker(world, (0, 0), lasting(rounds), *_seeded(world.seed))
    # rounds may grow, so the third is one of the budget
    third = 2 * rounds // 3 * ROUND_TOKENS
    until(world, lambda: world.rounds[world.last_round].tokens >= third)
    cheater.attack(Attack.OTHER_TEXT)
    until(world, lambda: founder.seen(Rewound) or founder.seen(PhaseEntered, phase="FINISHED"))
    return _is_ejected(founder)


def time_last_audits(world: World, machines: int) -> float:
    """Return the time from the last round of equal, honest machines to the run's end, in rounds."""
    founder, *_ = start_run(world, (0,) * machines, lasting(8), *_seeded(world.seed))
    world.until(lambda: founder.seen(PhaseEntered, phase="FINISHED"))
    closed_s = [at_s for at_s, m, e in world.trace if m is founder and isinstance(e, RoundClosed)]
    round_s = median(after - before for before, after in pairwise(closed_s))
    return (world.now_s - closed_s[-1]) / round_s


def _play(scene: Callable[[World], float], seed: int) -> Result:
    with open_world(seed) as world:
        return {"value": scene(world)}


@click.command(epilog="Example: tools/bench audits escapes --quick --check")
@seed_option
@shared_options
def escapes(seed: int, quick: bool, keep: Path | None, as_json: bool, check: bool) -> ExitCode:
    """Check that a cheater is ejected even if an auditor is suspended, or the run is ending.

    In one case (5 seeds, starting at --seed), a peer that should confirm the failed audit is
    suspended. In the other (10 seeds), a peer cheats only in the last third of 96 rounds. --quick
    runs 2 seeds of each. The benchmark also reports the overhead of a run's final audits.
    """
    torch.set_num_threads(1)

    def measure(folder: Path) -> Iterator[Figure]:
        def repeat(name: str, scene: Callable[[World], float], count: int) -> list[float]:
            seeds = range(seed, seed + (min(2, count) if quick else count))
            return [
                remember(folder, f"{name}-{s}", partial(_play, scene, s))["value"] for s in seeds
            ]

        rounds = repeat("judge", time_ejection_without_judge, 5)
        yield Figure(
            "sleeping_judge.longest", max(rounds), "rounds", most=MOST_ROUNDS_WITHOUT_JUDGE
        )
        ejected = repeat("late", partial(is_late_cheater_ejected, rounds=96), 10)
        yield Figure(
            "last_third.escaped", len(ejected) - sum(ejected), f"of {len(ejected)}", most=0
        )
        for machines in (2, 6):
            (cost,) = repeat(f"end-{machines}", partial(time_last_audits, machines=machines), 1)
            yield Figure(f"last_audits.{machines}", cost, "rounds", most=MOST_CLOSING_ROUNDS)

    with bench_folder(keep) as folder:
        return print_figures("audits.escapes", measure(folder), as_json, check)
