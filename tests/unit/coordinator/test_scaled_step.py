"""A MuLoCo round that has lost most of its samples takes a shorter step."""

import pytest

from psyche_p2p.config import RunConfig
from psyche_p2p.config.load import with_changes
from psyche_p2p.coordinator import decode_state, encode_state
from psyche_p2p.coordinator.state.schedule import learning_rate_from_bits
from psyche_p2p.training.ipc.rounds import find_step
from psyche_p2p.wire import Phase
from psyche_p2p.wire.records import ClosedRound
from tests.support.coordinator.world import World, identity, make_config

CONFIG = make_config(
    rounds={"max_batch_growth": 1, "global_batch_size": 16},
    optimizer={"name": "muloco", "local_steps": 1},
)


def close_round(config: RunConfig, late_trainers: int) -> ClosedRound:
    """Close the second round of eight equal trainers, which some of them miss."""
    world = World.start(config, 8)
    world.run_until(Phase.TRAIN, rounds=1)
    world.busy = {identity(8 - number).peer_id for number in range(late_trainers)}
    world.run_until(Phase.TRAIN, rounds=2)
    assert decode_state(encode_state(world.state), config) == world.state
    closed = world.state.closed_rounds[-1]
    assert len(closed.accepted) == 8 - late_trainers
    return closed


@pytest.mark.slow
@pytest.mark.parametrize(("late_trainers", "factor"), [(0, 1), (4, 1), (5, 0.75), (7, 0.25)])
def test_step_shrinks_once_over_half_is_lost(late_trainers: int, factor: float) -> None:
    closed = close_round(CONFIG, late_trainers)
    step = find_step(closed)
    assert step is not None
    assert step.effective_rate == factor * learning_rate_from_bits(closed.learning_rate_bits)


@pytest.mark.slow
def test_adamw_keeps_its_step() -> None:
    config = with_changes(CONFIG, {"optimizer.name": "adamw", "optimizer.overlap": False})
    assert close_round(config, late_trainers=7).step_permille == 1000


@pytest.mark.slow
def test_short_last_round_has_lost_nothing() -> None:
    tokens = (16 + 2) * CONFIG.data.sequence_length
    world = World.start(with_changes(CONFIG, {"run.total_tokens": tokens}), 2)
    world.run_until(Phase.FINISHED)
    last = world.state.closed_rounds[-1]
    assert sum(blob.batch.size for blob in last.accepted) == 2
    assert last.step_permille == 1000
