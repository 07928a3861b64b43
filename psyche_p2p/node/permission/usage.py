"""Estimates of what a volunteer sends, receives and writes, for a run's plan and its consent.

`tools/bench goodput` compares them with a simulated night.
"""

import math
from dataclasses import dataclass

from psyche_p2p.config import RunConfig
from psyche_p2p.config.optimizers import MIN_SUM_BITS
from psyche_p2p.coordinator import rules_of
from psyche_p2p.coordinator.state.faults import max_faulty
from psyche_p2p.coordinator.state.groups import choose_group_size
from psyche_p2p.model.spec.memory import FLOAT_BYTES, count_state_bytes, count_weight_bytes
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.node.permission.disk import count_expected_trainers, show_bytes
from psyche_p2p.node.permission.footprint import Footprint
from psyche_p2p.node.storage.capacity import estimate_round_bytes, estimate_update_bytes

DAY_S = 86400
_STAY_S = 4 * 3600
"""A volunteer's usual time between two absences (M. Diskin et al., arXiv 2106.10207)."""
_ABSENCE_S = 3600
_UPDATES_PER_AUDIT = 2
"""An auditor downloads the audited update, and the one by which its trainer looked ahead."""
_PARKED_COPIES = 2
"""A replay's weights and momentum leave the device between its turns, in float32."""
_TURN_ROUNDS = 7 / 16
"""The length of those turns if they end in files (`node/jobs/audit_turns.py`)."""


@dataclass(frozen=True, slots=True)
class Pace:
    """The rounds that a run is expected to have."""

    trainers: int
    bits: float
    """The bits per parameter in an update; 0 for the most that the run allows."""
    rounds: int
    round_s: float | None
    """None if the machines' speeds are unknown."""

    @property
    def days(self) -> float | None:
        return None if self.round_s is None else self.rounds * self.round_s / DAY_S


@dataclass(frozen=True, slots=True)
class Usage:
    """The bytes of one machine over a whole run."""

    sent_bytes: int
    received_bytes: int
    written_bytes: int
    spilled_bytes: int
    """What audits also write on a machine without spare RAM."""
    days: float | None
    """The run's duration, if it is known."""


def assume_pace(config: RunConfig) -> Pace:
    """Return the pace that a run's configuration tells, which is all that a joiner knows."""
    round_tokens = config.round_tokens * max(1, config.rounds.target_batch_growth)
    rounds = math.ceil((config.run.total_tokens - config.resume.tokens) / round_tokens)
    return Pace(count_expected_trainers(config), 0, rounds, config.rounds.expected_round_s or None)


def estimate_usage(config: RunConfig, footprint: Footprint, pace: Pace) -> Usage:
    """Estimate the usage of a volunteer that takes part in all rounds, with short absences."""
    update_bytes = estimate_update_bytes(config, pace.bits)
    audits = pace.rounds * config.committee.audit_fraction
    # The peers serve each other, so on average each sends as much of all this as it receives.
    shared_bytes = round(
        pace.rounds * estimate_round_bytes(config, pace.trainers, pace.bits)
        + audits * _UPDATES_PER_AUDIT * update_bytes
        + _estimate_catch_up_bytes(config, pace)
    )
    received_bytes = shared_bytes + footprint.download_bytes
    snapshots = pace.rounds // rules_of(config).intervals.point_rounds
    own_bytes = pace.rounds * update_bytes + snapshots * footprint.weights_bytes
    checkpoints = 1
    if footprint.saves_checkpoints and config.checkpoint.every_rounds:
        checkpoints += (
            config.run.total_tokens // config.round_tokens // config.checkpoint.every_rounds
        )
    spilled_bytes = 0
    if footprint.weights_bytes:  # a witness holds no weights, so it neither saves them nor audits
        own_bytes += checkpoints * count_weight_bytes(config)
        parked_bytes = _PARKED_COPIES * FLOAT_BYTES * count_parameters(config.model)
        turns = min(pace.rounds, audits / _TURN_ROUNDS)
        spilled_bytes = round(turns * parked_bytes + audits * footprint.weights_bytes)
    return Usage(
        sent_bytes=shared_bytes,
        received_bytes=received_bytes,
        written_bytes=received_bytes + own_bytes,
        spilled_bytes=spilled_bytes,
        days=pace.days,
    )


def _estimate_catch_up_bytes(config: RunConfig, pace: Pace) -> float:
    """Estimate what a machine downloads after its absences: the missed rounds, or a snapshot."""
    if pace.round_s is None:
        return 0
    round_bytes = estimate_update_bytes(config, max(pace.bits, MIN_SUM_BITS))  # the sums
    if choose_group_size(rules_of(config), pace.trainers, max_faulty(pace.trainers)) is None:
        round_bytes = estimate_round_bytes(config, pace.trainers, pace.bits)
    missed_bytes = round_bytes * _ABSENCE_S / pace.round_s
    absences = pace.rounds * pace.round_s / _STAY_S
    return absences * min(missed_bytes, count_state_bytes(config))


def describe_traffic(usage: Usage) -> str:
    sent = _show_total(usage.sent_bytes, usage.days)
    received = _show_total(usage.received_bytes, usage.days)
    return f"sends about {sent} and receives {received}"


def describe_writes(usage: Usage) -> str:
    text = f"writes about {_show_total(usage.written_bytes, usage.days)}"
    if usage.spilled_bytes:
        text += f"; without spare RAM, audits add {_show_total(usage.spilled_bytes, usage.days)}"
    return text


def _show_total(size_bytes: int, days: float | None) -> str:
    """Format a run's bytes, and those of one day if it lasts longer."""
    if days is None or days < 1:
        return show_bytes(size_bytes)
    return f"{show_bytes(size_bytes)} ({show_bytes(round(size_bytes / days))} a day)"
