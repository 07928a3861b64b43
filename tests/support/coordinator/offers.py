"""A run whose rounds follow speeds, and a trainer that enters it."""

from typing import Any

from psyche_p2p.common.ids import PeerId
from psyche_p2p.coordinator import State
from psyche_p2p.wire import Phase
from psyche_p2p.wire.messages import RoundSize
from tests.support.coordinator.invited import make_admit
from tests.support.coordinator.world import World, identity, make_listed_config

JOINER = identity(40)
SAMPLE_MS = 128
SHARE = 100
"""The samples of each of four trainers, which take 12.8 s."""


def start_timed(*, overlaps: bool = True, rounds: int = 4000, **sections: dict[str, Any]) -> World:
    """Return a run in which a round has just closed. With overlap, the open ones have a surplus."""
    config = make_listed_config(
        run={"total_rounds": rounds},
        rounds={"equal_batches": False, "global_batch_size": 4 * SHARE, "max_batch_growth": 1},
        optimizer={"name": "muloco", "local_steps": 4},
        **sections,
    )
    world = World.start(config, 4)
    size = RoundSize(growth=1, bits=4, exchange_ms=6400, has_early_steps=overlaps)
    world.wanted_sizes = {member.peer: size for member in world.state.members}
    world.run_until(Phase.TRAIN)
    for _ in range(3):
        world.wait(12.8)
        assert world.step()
    return world


def enter(world: World, **join: Any) -> list[int]:
    """Let the joiner enter, and return its samples in each open round."""
    world.busy = {member.peer for member in world.state.members} | {JOINER.peer_id}
    world.dead.discard(JOINER.peer_id)
    world.decide(make_admit(world, JOINER, None, **join))
    assert world.step()
    assert world.state.is_voter(JOINER.peer_id)
    world.busy = set()
    return count_samples(world.state, JOINER.peer_id)


def count_samples(state: State, peer: PeerId) -> list[int]:
    return [
        sum(slot.batch.size for slot in opened.slots if slot.trainer == peer)
        for opened in state.open_rounds
    ]
