"""Plan a new run: fit its rounds to a budget, and estimate its duration from a measurement."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from psyche_p2p.config import RunConfig
from psyche_p2p.config.load import require_known_keys, with_changes
from psyche_p2p.data.samples import SampleSource, SlotSamples
from psyche_p2p.errors import ConfigError
from psyche_p2p.node.training.checkpoints import count_eval_samples, count_shortest_interval
from psyche_p2p.runs.measure import Measurement
from psyche_p2p.runs.speedup import CONSENSUS_S, Prediction, estimate_work_s, predict_speedup
from psyche_p2p.text import show_duration

_TOKENS_KEY, LENGTH_KEY = "run.total_tokens", "data.sequence_length"
BATCH_KEY = "rounds.global_batch_size"
BASE_BATCH, CHECKPOINTS = 16, 10
_MIN_BATCH, _MAX_BATCH = 4, 256
_MIN_ROUNDS, _TARGET_ROUNDS, _MAX_ROUNDS = 30, 1000, 1 << 32
_MAX_GROWTH = 16
"""Allowed for a planned batch size. The run's own planner keeps enough steps when it grows one."""
_PASSES = 3
_LONGEST_DEFAULT_S = 7 * 86400.0
"""The default budget ends within a week, so that its learning rate schedule completes."""
_EPOCH_S, _ROUND_S = 600.0, 300.0
_LAUNCH_S = 15.0
"""Starting a peer's processes and its network, and writing its result."""


@dataclass(frozen=True, slots=True)
class Choices:
    """The budget and the overrides of a new run; everything else is planned."""

    minutes: float | None = None
    """A budget in time, on as many machines like this one as the run begins with."""
    passes: float | None = None
    """A budget in passes over the training data."""
    tokens: int | None = None
    """A budget in tokens, rounded down to whole rounds."""
    changes: Mapping[str, Any] = field(default_factory=dict)
    """Values by dotted key, such as `schedule.learning_rate`."""
    speeds: tuple[float, ...] = ()
    """The relative speeds of the machines to predict the speedup for, this machine's first. By
    default they are equal, and as many as the run begins with, but at least two.
    """
    link_mbit: float = 100.0
    """The bandwidth of each of these machines, in Mbit/s."""
    reward_source: bytes = b""
    """The user's own reward file, for GRPO."""

    def __post_init__(self) -> None:
        if self.budget_count > 1:
            raise ConfigError("a run has one budget", "give --minutes, --passes or --tokens")
        if _TOKENS_KEY in self.changes:
            raise ConfigError(f"--set {_TOKENS_KEY}: the plan sets this key", "use --tokens")
        require_known_keys(self.changes)

    @property
    def budget_count(self) -> int:
        return sum(map(bool, (self.minutes, self.passes, self.tokens)))


NO_CHOICES = Choices()


def count_rounds(config: RunConfig) -> int:
    """Count a run's rounds at its final batch size."""
    batch = config.rounds.global_batch_size
    return math.ceil(config.run.total_tokens / (batch * config.data.sequence_length))


@dataclass(frozen=True, slots=True)
class Planner:
    """The planner of one run. It never overrides a key of `choices.changes`."""

    config: RunConfig
    samples: SampleSource
    measured: Measurement
    choices: Choices

    def plan_fine_tuning(self) -> RunConfig:
        """Choose batch size, rounds, warm-up, checkpoints and timeouts for the budget.

        Raises:
            ConfigError: The budget is too small for one round.
        """

        def fit_rounds(batch: int) -> int:
            return self._count_rounds(batch, is_tuned=True)

        is_chosen = BATCH_KEY in self.choices.changes
        batch: int = self.choices.changes.get(BATCH_KEY, BASE_BATCH)
        if not is_chosen:
            while batch < _MAX_BATCH and fit_rounds(self._even_out(batch)) > _TARGET_ROUNDS:
                batch *= 2
            while batch > _MIN_BATCH and fit_rounds(self._even_out(batch)) < _MIN_ROUNDS:
                batch //= 2
            batch = self._even_out(batch)
        rounds = fit_rounds(batch)
        if not self.choices.budget_count:
            rounds = max(_MIN_ROUNDS, rounds)
        config = self._finish(batch, rounds, is_tuned=True)
        if is_chosen or config.optimizer.traits.has_local_steps:
            return config
        growth = {"rounds.max_batch_growth": _MAX_GROWTH, **self.choices.changes}
        return with_changes(config, growth)

    def plan_budget(self) -> RunConfig:
        """Apply the budget, if there is one, to a run file whose other settings stay."""
        if not self.choices.budget_count:
            return self.config
        batch = self.config.rounds.global_batch_size
        return self._finish(batch, self._count_rounds(batch, is_tuned=False), is_tuned=False)

    def estimate_duration_s(self, config: RunConfig) -> float:
        """Estimate the time from `psyche-peer start` to its exit, for the run's first trainers.

        They are taken to be as fast as this machine, with links that keep up.
        """
        training_s = self._estimate_training_s(config)
        return training_s + self._estimate_overhead_s(config, training_s)

    def predict(self, config: RunConfig) -> Prediction:
        """Predict the speedup of the chosen machines."""
        speeds = self.choices.speeds or (1.0,) * max(2, config.members.init_min_members)
        overhead_s = self._estimate_overhead_s(config, self._estimate_training_s(config))
        return predict_speedup(config, self.measured, speeds, self.choices.link_mbit, overhead_s)

    def _estimate_training_s(self, config: RunConfig) -> float:
        batch = config.rounds.global_batch_size
        return count_rounds(config) * self._estimate_round_s(config, batch)

    def _estimate_overhead_s(self, config: RunConfig, training_s: float) -> float:
        """Estimate the time outside of rounds: start-up, pauses, evaluations and checkpoints."""
        measured, members, every = self.measured, config.members, config.checkpoint.every_rounds
        benchmark_s = 2 * measured.sample_s + measured.step_s
        start_s = _LAUNCH_S + measured.load_s + benchmark_s + members.waiting_for_members_extra_s
        epochs = math.ceil(training_s / config.rounds.epoch_s)
        pauses_s = epochs * (config.rounds.cooldown_s + members.waiting_for_members_extra_s)
        checkpoints = epochs + (count_rounds(config) // every if every else 0)
        samples = min(count_eval_samples(config), self.samples.heldout_count)
        evaluate_s = measured.evaluate_s * samples / members.init_min_members
        saving_s = (checkpoints + 1) * (evaluate_s + measured.save_s)  # and before training
        return start_s + pauses_s + saving_s

    def _even_out(self, batch: int) -> int:
        """Return the nearest batch size that gives every step of every trainer as many samples."""
        trainers = len(self.choices.speeds) or self.config.members.init_min_members
        unit = trainers * self.config.optimizer.steps_per_round
        return unit * max(1, round(batch / unit))

    def _estimate_round_s(self, config: RunConfig, batch: int) -> float:
        speeds = (1.0,) * config.members.init_min_members
        return estimate_work_s(config, self.measured, speeds, batch) + CONSENSUS_S

    def _count_rounds(self, batch: int, *, is_tuned: bool) -> int:
        """Return the rounds of this batch size that the budget has room for."""

        def count_within(seconds: float, most: int) -> int:
            def estimate_s(rounds: int) -> float:
                return self.estimate_duration_s(self._build(batch, rounds, is_tuned=is_tuned))

            return bisect_right(range(1, most + 1), seconds, key=estimate_s)

        choices = self.choices
        if choices.minutes:
            return count_within(60 * choices.minutes, _MAX_ROUNDS)
        if choices.tokens:
            return choices.tokens // (batch * self.config.data.sequence_length)
        if not isinstance(self.samples, SlotSamples):
            raise ConfigError("a data mixture has no passes", "give --minutes or --tokens")
        rounds = int((choices.passes or _PASSES) * self.samples.train_count / batch)
        return rounds if choices.passes else count_within(_LONGEST_DEFAULT_S, rounds)

    def _build(self, batch: int, rounds: int, *, is_tuned: bool) -> RunConfig:
        """Return the run of so many rounds, unvalidated: the search tries impossible ones."""
        config, round_tokens = self.config, batch * self.config.data.sequence_length
        tokens = rounds * round_tokens
        planned: dict[str, Any] = {
            _TOKENS_KEY: tokens,
            "schedule.warmup_tokens": min(config.schedule.warmup_tokens, tokens // 4),
            "schedule.decay_tokens": min(config.schedule.decay_tokens, tokens // 2),
        }
        if is_tuned:
            timeout_s = float(round(max(_ROUND_S, 3 * self._estimate_round_s(config, batch))))
            planned |= {
                BATCH_KEY: batch,
                "rounds.max_round_train_s": timeout_s,
                "rounds.epoch_s": max(_EPOCH_S, 4 * timeout_s),
                "schedule.warmup_tokens": min(10, rounds // 10) * round_tokens,
                "checkpoint.every_rounds": max(
                    rounds // CHECKPOINTS, count_shortest_interval(batch)
                ),
            }
        for key in planned.keys() - self.choices.changes.keys():
            section, name = key.split(".")
            changed = getattr(config, section).model_copy(update={name: planned[key]})
            config = config.model_copy(update={section: changed})
        return config

    def _finish(self, batch: int, rounds: int, *, is_tuned: bool) -> RunConfig:
        if rounds:
            return with_changes(self._build(batch, rounds, is_tuned=is_tuned), {})
        length = self.config.data.sequence_length
        least = f"--tokens {batch * length}"
        cause = f"the budget is too small for one round of {batch} samples of {length} tokens"
        if self.choices.minutes:
            seconds = self.estimate_duration_s(self._build(batch, 1, is_tuned=is_tuned))
            cause += f", which takes {show_duration(seconds)} with start-up"
            least = f"--minutes {math.ceil(1.1 * seconds / 60)}"  # the next measurement differs
        raise ConfigError(cause, f"give {least} or more, or a shorter --sequence-length")
