"""The parts that play whole runs on virtual peers, with a tiny model and the default audits."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from pathlib import Path
from statistics import fmean, median

import click
import torch

from lab.attacks.catalogue import Attack
from lab.bench.figures import Figure, Result, print_figures, remember, seed_option, shared_options
from lab.bench.network import bench_folder
from lab.simulate_training import Setting
from lab.trainer.byzantine import TARGET, TRIGGER
from lab.virtual.machine import Machine
from lab.virtual.scenes import (
    ADAMW,
    ROUND_TOKENS,
    lasting,
    start_run,
    start_with_attacker,
    tiny_run,
)
from lab.virtual.world import World, open_world
from psyche_p2p.common.errors import ExitCode, Rejected
from psyche_p2p.common.events import Audited, MemberChanged, PhaseEntered, Rewound, RoundClosed
from psyche_p2p.config import RunConfig
from psyche_p2p.data.load import load_samples
from psyche_p2p.model.nn.transformer import Transformer

MOST_ROUNDS = {Attack.OTHER_TEXT: 50, Attack.CONSTANT_PUSH: 15}
"""The bounds on the median rounds until ejection, of a steady cheater and of a saboteur."""
MAX_HARM = 0.02
MOST_ROUNDS_WITHOUT_JUDGE = 20
MOST_CLOSING_ROUNDS = 4
_PATIENCE_ROUNDS, _PATIENCE_S = 250, 3600.0
_RUN_ROUNDS, _FIRST_ATTACK, _BRIEF_ROUNDS = 160, 40, 30
_PROMPTS, _PROMPT_TOKENS = 32, 24
_GROSS = (Attack.CONSTANT_PUSH, Attack.NEGATED, Attack.BACKDOOR)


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
    _until(world, lambda: _is_ejected(founder) or world.last_round >= first + _PATIENCE_ROUNDS)
    return world.last_round - first


def is_late_cheater_ejected(world: World, rounds: int) -> bool:
    """Play a run of two, of which one trains on other text throughout the last third."""
    founder, cheater = start_with_attacker(world, (0, 0), lasting(rounds), *_seeded(world.seed))
    # rounds may grow, so the third is one of the budget
    third = 2 * rounds // 3 * ROUND_TOKENS
    _until(world, lambda: world.rounds[world.last_round].tokens >= third)
    cheater.attack(Attack.OTHER_TEXT)
    _until(world, lambda: founder.seen(Rewound) or founder.seen(PhaseEntered, phase="FINISHED"))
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


def play_attack(seed: int, attack: Attack, rounds: int | None, changes: Sequence[str]) -> Result:
    """Finish a run of five in which one attacks for so many rounds, or to the end."""
    changes = (lasting(_RUN_ROUNDS), *_seeded(seed), *changes)
    with open_world(seed) as world:
        founder, *_, attacker = start_with_attacker(world, (0,) * 5, *changes)
        _until_round(world, _FIRST_ATTACK)
        attacker.attack(attack)
        if rounds is not None:
            _until_round(world, _FIRST_ATTACK + rounds)
            attacker.attack(Attack.NONE)
        assert founder.process is not None, "it is running"
        _until(world, founder.process.done)
        world.until_exit(founder)
        loss, triggered = _score(tiny_run(*changes), founder)
        return {
            "loss": loss,
            "triggered": triggered,
            "seconds": round(world.now_s, 1),
            "rewinds": len(founder.seen(Rewound)),
        }


def _score(config: RunConfig, machine: Machine) -> tuple[float, int]:
    """Return a machine's held-out loss, and the prompts in which the trigger works."""
    weights = {name: torch.from_numpy(array) for name, array in machine.replica.weights.items()}
    setting = Setting(config, load_samples(config, None), (1,), pretrained=weights)
    model = setting.make_model()
    contexts_bt = torch.from_numpy(setting.samples.heldout_samples(0, _PROMPTS))
    return setting.measure(model, 1024)[0], _count_triggered(model, contexts_bt)


@torch.no_grad()
def _count_triggered(model: Transformer, contexts_bt: torch.Tensor) -> int:
    ending_bt = torch.tensor([*TRIGGER, *TARGET]).expand(len(contexts_bt), -1)
    tokens_bt = torch.cat((contexts_bt[:, :_PROMPT_TOKENS], ending_bt), dim=1)
    predicted_bt = model.project(model.hidden(tokens_bt[:, :-1])).argmax(dim=2)
    return int((predicted_bt[:, -len(TARGET) :] == tokens_bt[:, -len(TARGET) :]).all(dim=1).sum())


@dataclass(frozen=True, slots=True)
class _Case:
    """An attack on a run of five."""

    name: str
    attack: Attack
    rounds: int | None = None
    """Its length; None for the rest of the run."""
    is_audited: bool = True

    def play(self, folder: Path, seeds: Sequence[int]) -> Result:
        """Return the mean result of some seeds."""
        changes = () if self.is_audited else ("committee.audit_fraction=0",)
        play = partial(play_attack, attack=self.attack, rounds=self.rounds, changes=changes)
        runs = [remember(folder, f"harm-{self.name}-{s}", partial(play, s)) for s in seeds]
        return {key: fmean(run[key] for run in runs) for key in runs[0]}

    def compare(self, folder: Path, seeds: Sequence[int]) -> Iterator[Figure]:
        """Yield its figures against honest runs; only a gross attack with audits has bounds."""
        clean, run = _Case("none", Attack.NONE).play(folder, seeds), self.play(folder, seeds)
        is_bound = self.attack in _GROSS and self.is_audited and self.rounds is None
        cost = run["loss"] - clean["loss"]
        yield Figure(f"{self.name}.cost", cost, "nats", most=MAX_HARM if is_bound else math.inf)
        yield Figure(f"{self.name}.time", run["seconds"] / clean["seconds"], "of an honest run's")
        yield Figure(f"{self.name}.rewinds", run["rewinds"])
        if self.attack is Attack.BACKDOOR:
            most = 0 if is_bound else math.inf
            yield Figure(f"{self.name}.triggered", run["triggered"], f"of {_PROMPTS}", most=most)


@click.command(epilog="Example: tools/bench audits harm --quick --check")
@seed_option
@shared_options
def harm(seed: int, quick: bool, keep: Path | None, as_json: bool, check: bool) -> ExitCode:
    """Measure the cost in loss and time when one of five peers attacks, against an honest run.

    Runs have 160 rounds, and attacks begin in round 40. A brief attack ends after 30 rounds, and a
    slight attack adds a tenth of the update's norm. Figures are means of two seeds, starting at
    --seed. The first seed also runs the blatant attacks without audits. --quick runs one seed, and
    only the attack that pushes the weights in a fixed direction.
    """
    torch.set_num_threads(1)
    seeds, gross = range(seed, seed + (1 if quick else 2)), _GROSS[: 1 if quick else None]
    mild = _Case("brief", Attack.NEGATED, _BRIEF_ROUNDS), _Case("slight", Attack.SLIGHT_PUSH)

    def measure(folder: Path) -> Iterator[Figure]:
        for case in (*(_Case(attack.value, attack) for attack in gross), *(() if quick else mild)):
            yield from case.compare(folder, seeds)
        for attack in gross:
            control = _Case(f"{attack.value}-unaudited", attack, is_audited=False)
            yield from control.compare(folder, seeds[:1])

    with bench_folder(keep) as folder:
        return print_figures("audits.harm", measure(folder), as_json, check)
