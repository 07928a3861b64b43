"""Peers that are short of CPU time get slower, and their timers do not finish them off."""

from itertools import pairwise

import pytest
from lab.virtual.scenes import list_dropped, start_run
from lab.virtual.world import World

_PEERS = 8
_CORES = 0.15


def start_eight(world: World) -> None:
    """Start a run in which every trainer has one sample in every round."""
    batches = (f"rounds.global_batch_size={_PEERS}", "rounds.equal_batches=true")
    start_run(world, [0] * _PEERS, *batches, "rounds.max_batch_growth=1")


def test_eight_peers_on_a_fraction_of_a_core_accept_every_update(world: World) -> None:
    world.processor.cores = _CORES
    start_eight(world)
    closed_s = []
    for index in range(4):
        world.until_round(index)
        closed_s.append(world.now_s)
    took_s = [later - earlier for earlier, later in pairwise(closed_s)]
    assert [closed.accepted for closed in world.rounds.values()] == [_PEERS] * 4
    assert max(took_s) <= 40
    assert min(took_s) > 10, "the peers pay for their work"


@pytest.mark.nightly
def test_sudden_overload_costs_updates_of_one_round_only(world: World) -> None:
    """That round outlasts its grace period tenfold, so it closes once half of them are there."""
    world.processor.cores = 2
    start_eight(world)
    world.until_round(1)
    world.processor.cores = _CORES
    world.until_round(5)
    assert [world.rounds[index].accepted for index in (3, 4, 5)] == [_PEERS] * 3
    assert not list_dropped(world)
