"""A trainer without samples is told why, once, and is benchmarked again."""

from dataclasses import replace
from typing import Any

import pytest

from psyche_p2p.common import events
from psyche_p2p.common.ids import PeerId
from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.membership import with_members
from psyche_p2p.node.status.idleness import IdleWatch, explain_idleness
from psyche_p2p.wire import Phase, Role
from tests.support.coordinator.world import World, identity, make_config, make_join

CONFIG = make_config(run={"total_rounds": 100}, rounds={"equal_batches": False})
FAST, SLOW, WITNESS = (identity(index).peer_id for index in (1, 3, 4))


def start() -> World:
    joins = {1: make_join(), 2: make_join(), 3: make_join(tokens_per_s=2)}
    return World.start(CONFIG, joins | {4: make_join([Role.WITNESS])})


def watch(me: PeerId, epochs: int) -> tuple[list[events.Event], list[int], State]:
    """Return the peer's events and the epochs of its benchmarks, and the last state."""
    world, told, measured = start(), list[events.Event](), list[int]()
    idle = IdleWatch(me, CONFIG, told.append, lambda: measured.append(world.state.epoch))
    while world.state.epoch < epochs:
        before = world.state
        if world.step():
            idle.on_block(before, world.state)
        world.wait(CONFIG.rounds.epoch_s / 20 if world.state.phase is Phase.TRAIN else 1)
    return told, measured, world.state


@pytest.mark.slow
def test_slow_trainer_is_told_once_and_benchmarked_ever_more_rarely() -> None:
    """An epoch has some 20 rounds, and a benchmark in the 1st, 4th and 16th."""
    (told,), measured, state = watch(SLOW, epochs=2)
    assert isinstance(told, events.Idle)
    assert (told.reason, measured) == ("too slow", [0, 0, 0, 1, 1, 1])
    assert "64.00 s on this machine" in told.detail
    assert all(remedy in told.remedy for remedy in ("--tier 1", "LoRA", "larger global batch"))
    assert SLOW in {member.peer for member in state.active_members}


@pytest.mark.slow
@pytest.mark.parametrize("me", [FAST, WITNESS])
def test_working_trainer_and_witness_are_told_nothing(me: PeerId) -> None:
    assert watch(me, epochs=1)[:2] == ([], [])


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"tokens_per_s": 8}, "too slow"),
        ({}, "too few samples"),
    ],
)
def test_other_reasons_are_told_apart(changes: dict[str, Any], reason: str) -> None:
    world = start()
    world.run_until(Phase.TRAIN)
    fast = world.state.find_member(FAST)
    assert fast is not None
    me = replace(fast, **changes)
    state = with_members(world.state, {me.peer: me})
    assert explain_idleness(state, state.open_rounds[-1], me, CONFIG).reason == reason


def test_trainer_that_was_reported_idle_says_once_that_it_has_samples(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level("INFO", "psyche_p2p")
    world = start()
    world.run_until(Phase.WARMUP)
    before = world.state
    world.run_until(Phase.TRAIN)
    without_slots = replace(world.state.open_rounds[-1], slots=())
    idle = IdleWatch(FAST, CONFIG, lambda _: None, lambda: None)
    idle.on_block(before, world.state)
    idle.on_block(before, replace(world.state, open_rounds=(without_slots,)))
    assert not caplog.text
    for _ in range(2):
        idle.on_block(before, world.state)
    assert caplog.text.count("has been assigned samples") == 1
