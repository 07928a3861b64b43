"""The outer momentum: its formula, and the value that each round records."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from psyche_p2p.common.ids import RoundIndex
from psyche_p2p.config import RunConfig
from psyche_p2p.config.load import with_changes
from psyche_p2p.coordinator import decode_state, encode_state
from psyche_p2p.coordinator.state.schedule import compute_momentum_permille
from psyche_p2p.training.ipc.rounds import find_step
from psyche_p2p.wire import Phase
from psyche_p2p.wire.commands import OwnerCommand
from psyche_p2p.wire.messages import OwnerAction, OwnerOrder
from tests.support.coordinator.world import World, identity, make_config, param_roots
from tests.unit.coordinator.test_amendments import OWNER, amend

CONFIG = make_config(
    run={"owner": OWNER.peer_id, "total_rounds": 30},
    rounds={"max_batch_growth": 1},
    optimizer={"name": "muloco", "local_steps": 1},
)
ROUND = CONFIG.round_tokens
RISE = [600, 600, 600, 600, 625, 647, 666, 684]
"""The momentum of eight trainers in a run's first rounds."""


def close_rounds(world: World, count: int) -> list[int]:
    """Close so many rounds, and return the momentum that a peer applies in each."""
    momenta = []
    for _ in range(count):
        world.run_until(Phase.TRAIN, rounds=world.state.closed_count + 1)
        step = find_step(world.state.closed_rounds[-1])
        assert step is not None
        momenta.append(step.momentum_permille)
    return momenta


def continue_after(rounds: int) -> RunConfig:
    resume = {
        "resume.round": 1000,  # rollbacks and empty rounds count too, so this says nothing
        "resume.tokens": rounds * ROUND,
        "resume.param_root": param_roots(0)[-1].hex(),
    }
    return with_changes(CONFIG, resume)


@pytest.mark.parametrize(
    ("trainers", "momentum"), [(1, 600), (2, 600), (8, 800), (32, 900), (99, 900)]
)
def test_momentum_rises_with_the_trainers(trainers: int, momentum: int) -> None:
    assert compute_momentum_permille([5] * trainers, range(6000, 6100), 10_000) == momentum


@given(
    st.lists(st.integers(1, 999), min_size=1, max_size=64), st.integers(0, 99), st.integers(0, 99)
)
def test_integers_follow_the_formula(batches: list[int], done: int, left: int) -> None:
    size = sum(batches)
    trainers = size**2 / sum(batch**2 for batch in batches)
    limits = (0.9, 1 - math.sqrt(0.32 / trainers), 1 - 6 / (done + 12), 1 - 2 / (left + 4))
    samples = range(done * size, (done + 1) * size)
    momentum = compute_momentum_permille(batches, samples, (done + 1 + left) * size)
    assert -1e-9 < 1000 * max(0.6, min(limits)) - momentum < 1


@pytest.mark.slow
def test_momentum_rises_again_after_a_rollback() -> None:
    world = World.start(CONFIG, 8)
    assert close_rounds(world, 8) == RISE
    assert decode_state(encode_state(world.state), CONFIG) == world.state
    order = OwnerOrder(OwnerAction.REWIND, 1, round=RoundIndex(0))
    world.decide(OwnerCommand(order, world.sign(OWNER.peer_id, order).signature))
    world.run_until(Phase.COOLDOWN)
    world.run_until(Phase.TRAIN)
    assert close_rounds(world, 8) == RISE


@pytest.mark.slow
def test_successor_keeps_the_momentum_and_a_larger_budget_defers_its_fall() -> None:
    world = World.start(continue_after(22), 8)
    world.run_until(Phase.TRAIN)
    assert close_rounds(world, 5) == [800, 800, 777, 750, 714]
    amend(world, total_tokens=60 * ROUND)
    world.run_until(Phase.COOLDOWN)
    assert close_rounds(world, 1) == [800]


@pytest.mark.slow
def test_only_trainers_that_deliver_count() -> None:
    world = World.start(continue_after(18), 8)
    assert close_rounds(world, 1) == [800]
    world.busy = {identity(7).peer_id, identity(8).peer_id}
    assert close_rounds(world, 1) == [769]
