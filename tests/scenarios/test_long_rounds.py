"""Rounds of `fineweb-600m` on home connections, which outlast every fixed wait of ten minutes.

The peers have the preset's timeouts. Their updates and snapshots travel like those of its model,
and their compute is a delay with the estimated speed of an RTX 4090.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from unittest.mock import patch

import pytest
from lab.virtual.machine import Machine
from lab.virtual.scaled import ENTROPY_RATIO, EVEN_MODEL, Scaled, scale_up
from lab.virtual.scenes import tiny_run
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.config import load_run_config
from psyche_p2p.config.load import with_changes
from psyche_p2p.coordinator.state import rules
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.node.jobs import weights

pytestmark = pytest.mark.nightly

PRESET = load_run_config(Path("fineweb-600m"))
TRAINERS = 8
GPU_TOKENS_PER_S = 17_400
STEP_S = 0.14
# The tiny batch takes one machine as long as the preset's: two minutes.
LENGTH = 30
BATCH = 16
TOKENS_PER_S = 4
LOCAL_STEPS = 2  # which stand for 32
SHORT_ROUNDS = 1  # before the batch grows
FIRST_STEADY_ROUND = 3  # with early steps, like the round before it


def add_gpu(scaled: Scaled) -> Machine:
    machine = scaled.add(tokens_per_s=TOKENS_PER_S, micro_batch=256)
    device = machine.device
    device.step_s = 32 * STEP_S / LOCAL_STEPS
    device.replay_factor = 1.6  # a replay is not compiled
    device.pauses_anywhere = True
    # The held-out set does not shrink with the batch.
    real_sample_s = PRESET.data.sequence_length / GPU_TOKENS_PER_S
    device.evaluation_share *= real_sample_s * TOKENS_PER_S / LENGTH
    return machine


@contextmanager
def start(world: World, growth: int, rounds: int) -> Iterator[Scaled]:
    tiny = tiny_run(*EVEN_MODEL, f"data.sequence_length={LENGTH}")
    sections = ("members", "rounds", "optimizer", "committee", "checkpoint")
    alike = tiny.model_copy(update={name: getattr(PRESET, name) for name in sections})
    batches = SHORT_ROUNDS + (rounds - SHORT_ROUNDS) * growth
    sizes = {
        "run.total_tokens": batches * BATCH * LENGTH,
        "rounds.global_batch_size": BATCH,
        "rounds.max_batch_growth": 4 * growth,  # overlapping rounds take a quarter of the limit
        "optimizer.local_steps": LOCAL_STEPS,
        "schedule.learning_rate": PRESET.schedule.learning_rate,
    }
    config = with_changes(alike, sizes)
    parameters = ENTROPY_RATIO * count_parameters(PRESET.model)
    with (
        # With larger chunks than the real ones, sources of this many bytes would seem stalled.
        scale_up(world, config, parameters) as scaled,
        # A few rounds grow like those of the whole budget.
        patch("psyche_p2p.coordinator.sizes.MIN_ROUNDS", 1),
        patch.object(rules, "MAX_AUDITED_STEPS", LOCAL_STEPS),
    ):
        for _ in range(TRAINERS):
            add_gpu(scaled)
        world.start_run(config)
        yield scaled


def play(world: World, growth: int, missed_rounds: int, rounds: int) -> Machine:
    """Play a run to its end, and return a machine that has joined after `missed_rounds`."""
    with start(world, growth, rounds) as scaled:
        world.until_round(missed_rounds - 1)
        late = world.join(add_gpu(scaled))
        for machine in world.machines:
            assert world.until_exit(machine).is_finished
    return late


def require_no_timeout(world: World, minutes: int) -> None:
    """Check that the grown rounds took about these minutes, and that nobody gave up a wait."""
    closed_s = [
        time_s
        for time_s, machine, event in world.trace
        if machine is world.machines[0] and isinstance(event, events.RoundClosed)
    ]
    rounds_min = [(end - begin) / 60 for begin, end in pairwise(closed_s[FIRST_STEADY_ROUND - 1 :])]
    assert rounds_min[0] == pytest.approx(minutes, rel=0.1)
    assert max(rounds_min) < 1.25 * minutes
    late = world.machines[-1]
    offered = (c for c in world.rounds.values() if late.id in (*c.trainers, *c.missed))
    first_offer = min(closed.round for closed in offered)
    for closed in world.rounds.values():
        assert len(closed.trainers) >= TRAINERS
        # A joiner that is admitted during a round's exchange does not begin that offer.
        if closed.round != first_offer or late.seen(events.Trained, round=first_offer):
            assert not closed.missed
        assert not closed.void_shards
    for machine in world.machines:
        assert {change.what for change in machine.seen(events.MemberChanged)} <= {"admitted"}
        assert {stall.kind for stall in machine.seen(events.Stalled)} <= {"wait"}
        review = machine.seen(events.WorkReviewed)[-1]
        assert (review.coverage, review.peers) == ("complete", ()), "the last audits had time"
    logs = world.merge_logs()
    assert "recomputing the weights" not in logs
    assert re.findall("WARNING (.*)", logs) == []  # a stalled download would warn


def test_rounds_of_25_minutes_admit_a_joiner_that_applies_the_missed_ones(world: World) -> None:
    late = play(world, growth=96, missed_rounds=4, rounds=7)
    require_no_timeout(world, minutes=25)
    assert all(late.id in world.rounds[index].trainers for index in (5, 6))


def test_rounds_of_12_minutes_admit_a_joiner_that_downloads_a_snapshot(world: World) -> None:
    # Members have a snapshot only of a rewind point, and the preset's first is at round 10.
    # A joiner would prefer it only after more rounds, whose sums outweigh it.
    with patch.object(weights, "count_state_bytes", return_value=0):
        late = play(world, growth=42, missed_rounds=11, rounds=15)
    require_no_timeout(world, minutes=12)
    assert late.seen(events.Resynced)
    assert all(late.id in world.rounds[index].trainers for index in (13, 14))
