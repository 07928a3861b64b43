"""Machines and links of unequal speed, with the shipped shares and waits."""

from itertools import pairwise

import pytest
from lab.virtual.machine import Machine
from lab.virtual.scenes import (
    ROUND_TOKENS,
    list_dropped,
    start_run,
)
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.training.ipc.messages import ComputeUpdate, Paused
from psyche_p2p.training.pipeline import Unstored
from psyche_p2p.training.trainer import Trainer


def count_samples(machine: Machine, index: int) -> int:
    return sum(e.samples for e in machine.seen(events.Trained, round=index))


def test_shares_follow_speed_and_a_machine_that_is_too_slow_is_told_why(world: World) -> None:
    fast, slow, laptop = start_run(world, (0, 0, 0))
    fast.device.tokens_per_s, slow.device.tokens_per_s, laptop.device.tokens_per_s = 300, 100, 8
    world.until_round(8)
    assert [count_samples(machine, 8) for machine in world.machines] == [9, 3, 0]
    assert [event.reason for event in laptop.seen(events.Idle)] == ["too slow"]
    assert not list_dropped(world)


@pytest.mark.ci_cases("adamw-speeds0")
@pytest.mark.parametrize(
    ("optimizer", "speeds"), [("adamw", (100, 100, 100)), ("muloco", (800, 300, 100))]
)
def test_trainer_is_told_a_round_ahead_which_samples_to_download(
    world: World, monkeypatch: pytest.MonkeyPatch, optimizer: str, speeds: tuple[int, ...]
) -> None:
    def record(trainer: Trainer, command: ComputeUpdate) -> Unstored | Paused:
        commands.setdefault(trainer, []).append(command)
        return compute(trainer, command)

    commands: dict[Trainer, list[ComputeUpdate]] = {}
    compute = Trainer.compute
    monkeypatch.setattr(Trainer, "compute", record)
    machines = start_run(world, (0, 0, 0), f"optimizer.name={optimizer}")
    for machine, speed in zip(machines, speeds, strict=True):
        machine.device.tokens_per_s = speed
    world.until_round(5)
    assert len(commands) == 3
    for own in commands.values():
        # A round that the witnesses make larger cannot be foreseen.
        steady = [(a, b) for a, b in pairwise(own) if a.local_steps == b.local_steps]
        assert len(steady) >= 3
        for earlier, later in steady:
            assert earlier.upcoming is not None
            if earlier.upcoming == earlier.batch:
                assert earlier.batch.size == earlier.local_steps, "a larger share is told"
            else:
                assert earlier.upcoming.start <= later.batch.start
                assert later.batch.end <= earlier.upcoming.end
                assert earlier.upcoming.size <= 8 * earlier.batch.size


def test_trainer_that_slows_down_gets_fewer_samples_and_stays(world: World) -> None:
    _, throttled = start_run(world, (0, 0))
    world.until_round(2)
    throttled.device.tokens_per_s /= 2
    world.until_round(14)
    assert (count_samples(throttled, 2), count_samples(throttled, 14)) == (6, 4)
    assert not throttled.seen(events.RoundResized)
    assert not list_dropped(world)


@pytest.mark.nightly
@pytest.mark.parametrize("optimizer", ["adamw", "muloco"])
def test_rounds_adapt_to_a_saturated_link_and_its_peer_stays(world: World, optimizer: str) -> None:
    model = ("model.hidden_size=128", "model.intermediate_size=256")
    growing = (f"optimizer.name={optimizer}", "rounds.max_batch_growth=16")
    founder, remote = start_run(world, (0, 0), *model, *growing)
    founder.device.tokens_per_s = remote.device.tokens_per_s = 1000
    remote.link.mbit = 0.1
    world.until_round(10)
    world.until_training(founder, remote)
    world.expect_one_root()
    size = founder.seen(events.RoundResized)[-1]
    assert (size.bits, size.samples > 12) == (2, True)
    assert not list_dropped(world)


@pytest.mark.ci_cases("0-6")
@pytest.mark.parametrize(("share", "rounds"), [(0, 6), (0.05, 32)])
def test_rounds_take_the_time_of_the_cost_model_and_the_audits_since_transfers_overlap(
    world: World, share: float, rounds: int
) -> None:
    changes = "optimizer.name=adamw", f"committee.audit_fraction={share}"
    founder, _ = start_run(world, (0, 0), *changes)
    world.until_round(2)
    began_s = world.now_s
    world.pass_rounds(rounds)
    compute_s = ROUND_TOKENS / 2 / founder.device.tokens_per_s + founder.device.step_s
    assert (world.now_s - began_s) / rounds == pytest.approx(compute_s / (1 - share), rel=0.03)
    assert not founder.seen(events.RoundResized)
