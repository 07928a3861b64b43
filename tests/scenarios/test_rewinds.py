"""Rewinds among peers that come and go. The world fails at a second root."""

import pytest
from lab.virtual.machine import Machine
from lab.virtual.scenes import ROUND_TOKENS, lasting, order, start_run, until_rewound
from lab.virtual.world import World

from psyche_p2p.blobs import BlobStore
from psyche_p2p.common import events
from psyche_p2p.node.jobs.snapshots import read_offers
from psyche_p2p.wire.messages import OwnerAction


def find_root(machine: Machine, rounds: int) -> tuple[str, ...]:
    return machine.seen(events.Applied, param_round=rounds)[-1].roots


def delete_snapshot(machine: Machine, rounds: int) -> None:
    folder = machine.open_home().newest_run()
    assert folder is not None
    (offer,) = (offer for offer in read_offers(folder.snapshots) if offer.param_round == rounds)
    BlobStore.open(folder.store, 0).remove(offer.blob_hash)


@pytest.mark.ci_cases("muloco")
def test_a_rewind_restores_the_state_and_the_budget_also_for_peers_that_were_away(
    world: World, optimizer: tuple[str, ...]
) -> None:
    founder, restarted, small = start_run(world, (0, 0, 1), *optimizer, lasting(48))
    world.until_round(36)
    joiner = world.join(world.add(1))
    restarted.kill()
    order(world, OwnerAction.REWIND, round=35)
    rewound = until_rewound(world, founder, small)
    restarted.start()
    assert (rewound.to_round, rewound.tokens) == (32, world.rounds[31].tokens)
    assert find_root(founder, rewound.round + 1) == find_root(founder, 32)
    world.until_training(founder, restarted, small, joiner)
    world.expect_one_root()
    assert world.until_exit(founder).tokens == 48 * ROUND_TOKENS


def test_a_peer_without_the_snapshot_gets_the_rewound_weights_from_the_other(world: World) -> None:
    founder, second = start_run(world, (0, 1))
    world.until_round(2)
    delete_snapshot(second, 0)
    order(world, OwnerAction.REWIND, round=1)
    world.until_training(founder, second)
    assert [event.to_round for event in founder.seen(events.Rewound)] == [0]
    assert second.seen(events.Resynced)
    world.expect_one_root()


def test_if_no_peer_has_the_newest_snapshot_the_run_goes_back_to_an_older_one(world: World) -> None:
    machines = start_run(world, (0, 0))
    world.until_round(34)
    for machine in machines:
        delete_snapshot(machine, 32)
    order(world, OwnerAction.REWIND, round=33)
    world.until_training(*machines)
    assert [event.to_round for event in machines[0].seen(events.Rewound)] == [32, 0]
    world.expect_one_root()


def test_a_sharded_run_is_rewound(world: World) -> None:
    machines = start_run(world, (0, 0, 0, 0), "committee.group_size=2")
    world.until_round(2)
    order(world, OwnerAction.REWIND, round=1)
    until_rewound(world, *machines)
    world.expect_one_root()
    assert world.rounds[world.last_round].shards == 2


def test_a_peer_that_is_slow_to_load_its_snapshot_downloads_none_for_a_recount(
    world: World,
) -> None:
    founder, slow, _ = start_run(world, (0, 0, 0))
    world.until_round(1)
    order(world, OwnerAction.REWIND, round=1)
    for machine in world.machines[1:]:
        machine.device.weights_s = 30.0
    until_rewound(world, founder, slow)
    assert founder.has_logged("recomputing the weights")
    assert not slow.has_logged("recomputing the weights")
