"""Measure what a cheater among 4 or 16 equal trainers costs, including any rollback.

It sends gradient ascent or a constant push, from round 15 or 80 of 100. Virtual peers with the
audits of llama-100m show when it is ejected, and how far the run is rolled back. One process then
replays those events with the package's optimizer, clipping and linear decay, and shortens the run
by the lost time. In the baseline, the same trainer is honest and leaves at the time of the
ejection.

Losses are means of three seeds, starting at --seed. To save time, virtual peers play only the first
seed. They begin at the replay's weights: four peers at most 40 rounds before the attack, and
sixteen 5 rounds before it. The benchmark takes about 35 CPU minutes. --quick runs one seed with
four trainers.
"""

import gc
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import fmean, median
from unittest.mock import patch

import click
import torch

from lab.attacks.catalogue import Attack
from lab.bench.audits.attacks import until
from lab.bench.figures import (
    Figure,
    Result,
    print_figures,
    remember,
    seed_option,
    shared_options,
)
from lab.bench.network import bench_folder
from lab.simulate_training import Setting, Simulation
from lab.trainer.byzantine import forging
from lab.virtual.scenes import tiny_run
from lab.virtual.world import World, open_world
from psyche_p2p.common import events
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.config import RunConfig, load_run_config
from psyche_p2p.config.load import with_changes
from psyche_p2p.data.load import load_samples
from psyche_p2p.model.nn import transformer
from psyche_p2p.model.spec.tiers import UNIVERSAL

MAX_COST = {4: 0.08, 16: 0.02}
"""The bound on the excess held-out loss in nats, by the number of trainers."""
MAX_DELAY_PERCENT = 10
_ROUNDS = 100
_EARLY = 15
_LATE = 80
_LEAD_ROUNDS = {4: 40, 16: 5}
"""The honest rounds that virtual peers play first. Among four, their audits bound the rollback."""
_ATTACKS = (Attack.GRADIENT_ASCENT, Attack.CONSTANT_PUSH)
_LOCAL_STEPS = 2
_SAMPLES = 96
_SEQUENCE_LENGTH = 32
_ROUND_TOKENS = _SAMPLES * _SEQUENCE_LENGTH
_TRAINING_S = 2.0
_HELDOUT_SAMPLES = 1024


def make_config(seed: int) -> RunConfig:
    """Return a run of a tiny model with the audits, the bits and the decay of llama-100m."""
    preset = load_run_config(Path("llama-100m"))
    changes = {
        "run.seed": seed,
        "run.total_tokens": _ROUNDS * _ROUND_TOKENS,
        "data.shuffle_seed": seed,
        "data.sequence_length": _SEQUENCE_LENGTH,
        "committee.audit_fraction": preset.committee.audit_fraction,
        "rounds.max_round_train_s": preset.rounds.max_round_train_s,
        "rounds.epoch_s": preset.rounds.epoch_s,
        "rounds.cooldown_s": preset.rounds.cooldown_s,
        "members.waiting_for_members_extra_s": preset.members.waiting_for_members_extra_s,
        "rounds.global_batch_size": _SAMPLES,
        "rounds.max_batch_growth": 1,
        "optimizer.local_steps": _LOCAL_STEPS,
        "optimizer.bits": preset.optimizer.max_bits,
        "schedule.kind": preset.schedule.kind,
        "schedule.final_ratio": preset.schedule.final_ratio,
        "schedule.warmup_tokens": 4 * _ROUND_TOKENS,
    }
    return with_changes(tiny_run(), changes)


@dataclass(frozen=True, slots=True)
class Case:
    """An attack by one of several equal trainers."""

    trainers: int
    attack: Attack
    first_round: int

    @property
    def name(self) -> str:
        return f"{self.trainers}.{self.attack.value}.{self.first_round}"

    @property
    def is_timed(self) -> bool:
        """True if virtual peers play the run to its end."""
        return self == Case(max(MAX_COST), Attack.GRADIENT_ASCENT, _LATE)

    @property
    def skipped_rounds(self) -> int:
        """The rounds that virtual peers leave out."""
        return max(0, self.first_round - _LEAD_ROUNDS[self.trainers])


class Replays(Simulation):
    """Runs of one seed in one process, which share their rounds before an attack."""

    def __init__(self, trainers: int, seed: int) -> None:
        config = make_config(seed)
        self._trainers = trainers
        self._whole = Setting(config, load_samples(config, None), _divide(trainers))
        super().__init__(self._whole)
        self._honest = [deepcopy(self._replica.to_arrays(UNIVERSAL))]
        """The honest run's state before each round, as far as it has been needed."""

    def play_baseline(self, left_round: int) -> Result:
        """Return the final loss if an honest trainer leaves before this round."""
        self._load_honest(left_round)
        return self._finish(left_round, _ROUNDS)

    def play_attack(self, case: Case, kept: int, end: int) -> Result:
        """Return the final loss of a run of `end` rounds, the first `kept` with the cheater."""
        self._load_honest(min(kept, case.first_round))
        for index in range(case.first_round, kept):
            self._play_round(self._whole, index, case.attack)
        return self._finish(kept, end)

    @contextmanager
    def skip(self, rounds: int) -> Iterator[RunConfig]:
        """Yield the run that is left after so many honest rounds, and make it begin there."""
        config = self._whole.config
        if not rounds:
            yield config
            return
        self._load_honest(rounds)
        weights = {name: torch.tensor(array) for name, array in self._replica.weights.items()}
        changes = {
            "run.total_tokens": (_ROUNDS - rounds) * _ROUND_TOKENS,
            "data.shuffle_seed": config.data.shuffle_seed + 1,  # or it would repeat their samples
            "schedule.learning_rate": self._whole.compute_rate(rounds),
            "schedule.warmup_tokens": 0,
        }
        with patch.object(transformer, "initial_state", lambda *_: deepcopy(weights)):
            yield with_changes(config, changes)

    def _load_honest(self, rounds: int) -> None:
        known = min(rounds, len(self._honest) - 1)
        self._replica.load(self._honest[known], UNIVERSAL, known)
        for index in range(known, rounds):
            self._play_round(self._whole, index)
            self._honest.append(deepcopy(self._replica.to_arrays(UNIVERSAL)))

    def _finish(self, first: int, end: int) -> Result:
        """Train without the cheater, as if the owner had amended the budget to `end` rounds."""
        config = with_changes(self._whole.config, {"run.total_tokens": end * _ROUND_TOKENS})
        rest = replace(self._whole, config=config, batches=_divide(self._trainers - 1))
        for index in range(first, end):
            self._play_round(rest, index)
        return {"loss": rest.measure(self.load_full_model(), _HELDOUT_SAMPLES)[0]}

    def _play_round(self, setting: Setting, index: int, attack: Attack | None = None) -> None:
        step = setting.make_step(index)
        weights = {name: torch.from_numpy(array) for name, array in self._replica.weights.items()}
        batches = setting.load_batches(index)
        updates = [self._train(0, index, weights, tokens_bt, step) for tokens_bt in batches]
        if attack is not None:
            with forging(self._replica, attack, 1 / self._trainers):
                updates[-1] = self._train(0, index, weights, batches[-1], step)
        self._replica.step(self._average(updates), step)


def _divide(trainers: int) -> tuple[int, ...]:
    return tuple((_SAMPLES + place) // trainers for place in range(trainers))


def observe(case: Case, replays: Replays) -> Result:
    """Play an attack on virtual peers, and return what followed it."""
    first = case.first_round - case.skipped_rounds
    with replays.skip(case.skipped_rounds) as config:
        # Each attack meets other draws of the auditors.
        seed = len(_ATTACKS) * config.run.seed + _ATTACKS.index(case.attack)
        with open_world(seed) as world:
            founder, *_, cheater = [world.add() for _ in range(case.trainers)]
            for machine in world.machines:
                machine.device.tokens_per_s = _ROUND_TOKENS / case.trainers / _TRAINING_S
            cheater.turn_byzantine()
            world.start_run(config)
            until(world, lambda: world.last_round >= first - 1)
            cheater.attack(case.attack)
            until(world, lambda: founder.seen(events.MemberChanged, what="ejected"))
            # The open round closes first, and the one after it follows any rollback.
            ejected = founder.seen(events.RoundClosed)[-1].round + 1
            until(world, lambda: world.last_round > ejected or _is_spent(world, config))
            result = _summarize(world, first)
            if case.is_timed:
                until(world, lambda: _is_spent(world, config))
                result["delay"] = _time_since(world, first) - (_ROUNDS - case.first_round)
            return result


def _is_spent(world: World, config: RunConfig) -> bool:
    return world.rounds[world.last_round].tokens >= config.run.total_tokens


def _summarize(world: World, first: int) -> Result:
    """Count the forged and the undone rounds, and the time that audits and waits have added."""
    cheater = world.machines[-1]
    trainers = len(world.machines)
    ejected = 1 + max(i for i, closed in world.rounds.items() if cheater.id in closed.trainers)
    kept = min((old.to_round for old in world.machines[0].seen(events.Rewound)), default=ejected)
    # In the baseline, the remaining trainers would also need longer for the rounds since.
    since = world.rounds[world.last_round].tokens / _ROUND_TOKENS - kept
    usual = ejected - first + since * trainers / (trainers - 1)
    idle = _time_since(world, first) - usual
    return {"forged": ejected - first, "undone": ejected - kept, "idle": idle}


def _time_since(world: World, first: int) -> float:
    """Return the time since round `first` opened, in units of the median round before it."""
    closed_s: dict[int, float] = {}
    for at_s, _, event in world.trace:
        if isinstance(event, events.RoundClosed):
            closed_s.setdefault(event.round, at_s)
    round_s = median(closed_s[index] - closed_s[index - 1] for index in range(1, first))
    return (world.now_s - closed_s[first - 1]) / round_s


def measure(folder: Path, trainers: int, seeds: Sequence[int]) -> Iterator[Figure]:
    """Yield the figures of all attacks among so many trainers."""
    replays = {seed: Replays(trainers, seed) for seed in seeds}

    def compare(case: Case, seen: Result, seed: int) -> float:
        ejected = case.first_round + int(seen["forged"])
        kept = ejected - int(seen["undone"])
        # The attacked run ends at the same time as its baseline.
        idle_rounds = max(0, round(seen["idle"] * (trainers - 1) / trainers))
        end = _ROUNDS - int(seen["undone"]) - idle_rounds
        name = case.name if kept > case.first_round else trainers  # undone attacks are all alike
        leave = partial(replays[seed].play_baseline, ejected)
        attack = partial(replays[seed].play_attack, case, kept, end)
        baseline = remember(folder, f"baseline-{trainers}.{ejected}-{seed}", leave)
        attacked = remember(folder, f"attacked-{name}.{kept}.{end}-{seed}", attack)
        return attacked["loss"] - baseline["loss"]

    for case in (Case(trainers, attack, first) for first in (_LATE, _EARLY) for attack in _ATTACKS):
        play = partial(observe, case, replays[seeds[0]])
        seen = remember(folder, f"events-{case.name}-{seeds[0]}", play)
        for key in ("forged", "undone", "idle"):
            yield Figure(f"{case.name}.{key}", seen[key], "rounds")
        if case.is_timed:
            percent = 100 * seen["delay"] / _ROUNDS
            yield Figure(f"{case.name}.delay", percent, "%", most=MAX_DELAY_PERCENT)
        costs = [compare(case, seen, seed) for seed in seeds]
        yield Figure(f"{case.name}.cost", fmean(costs), "nats", most=MAX_COST[trainers])
        yield Figure(f"{case.name}.worst_seed", max(costs), "nats")


@click.command(help=__doc__, epilog="Example: tools/bench audits harm --check --keep harm/")
@seed_option
@shared_options
def harm(seed: int, quick: bool, keep: Path | None, as_json: bool, check: bool) -> ExitCode:
    torch.set_num_threads(1)
    gc.freeze()  # audits collect garbage
    seeds = range(seed, seed + (1 if quick else 3))
    sizes = [min(MAX_COST)] if quick else list(MAX_COST)
    with bench_folder(keep) as folder:
        figures = (figure for size in sizes for figure in measure(folder, size, seeds))
        return print_figures("audits.harm", figures, as_json, check)
