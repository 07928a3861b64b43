"""Eight peers on home connections, of which some are relayed or download slowly."""

from collections.abc import Iterator

import pytest
from lab.virtual.machine import Machine
from lab.virtual.scaled import scale_up
from lab.virtual.scenes import tiny_run
from lab.virtual.world import World

from psyche_p2p.common import events

PEERS = 8
CONFIG = tiny_run(
    "model.max_tier=0",
    "model.tie_word_embeddings=true",
    "model.hidden_size=16",
    "model.intermediate_size=288",
    "optimizer.bits=2",
    "optimizer.local_steps=1",
    "rounds.global_batch_size=16",
    "rounds.max_batch_growth=1",
    "rounds.max_round_train_s=600",
    "rounds.epoch_s=7200",
)
TRAINING_S = 4
FULL_PARAMETERS = 119e6
"""The size at which an update has the 33 MB of `fineweb-124m`."""


@pytest.fixture
def size() -> float:
    """The size of an update, as a part of the full one."""
    return 1 / 3


@pytest.fixture
def machines(world: World, size: float) -> Iterator[list[Machine]]:
    """Machines at 20/100 Mbit/s."""
    with scale_up(world, CONFIG, size * FULL_PARAMETERS) as scaled:
        speed = CONFIG.round_tokens / PEERS / TRAINING_S
        added = [scaled.add(tokens_per_s=speed) for _ in range(PEERS)]
        for machine in added:
            machine.device.evaluation_share = 0.0
        yield added


def time_exchange(world: World, index: int) -> float:
    """Return the seconds that a round takes beyond its training."""
    world.until_round(index - 1)
    began_s = world.now_s
    world.until_round(index)
    return world.now_s - began_s - TRAINING_S


def list_stopped(world: World) -> list[Machine]:
    return [machine for machine in world.machines if machine.seen(events.ReducingStopped)]


def require_all_accepted(world: World) -> None:
    assert {len(closed.trainers) for closed in world.rounds.values()} == {PEERS}
    assert {closed.shards for closed in world.rounds.values()} == {2}


SIZES = pytest.mark.parametrize(("size", "index"), [(1 / 3, 1), (1.0, 2)], ids=["small", "full"])


@pytest.mark.ci_cases("small")
@SIZES
def test_two_relayed_peers_give_up_reducing(
    world: World, machines: list[Machine], size: float, index: int
) -> None:
    hub, *_ = machines
    relayed = machines[-2:]
    for machine in relayed:
        machine.link.hub = hub.link
    world.start_run(CONFIG)
    assert time_exchange(world, index) <= size * 130
    assert list_stopped(world) == relayed
    assert all(m.has_logged("most of its connections are relayed") for m in relayed)
    assert hub.link.sent_bytes > 2 * machines[1].link.sent_bytes
    require_all_accepted(world)


@pytest.mark.ci_cases("small")
@SIZES
def test_peer_with_a_slow_downlink_gives_up_reducing(
    world: World, machines: list[Machine], size: float, index: int
) -> None:
    slow = machines[5]
    slow.link.down_mbit = 12
    world.start_run(CONFIG)
    assert time_exchange(world, index) <= size * 100
    assert list_stopped(world) == [slow]
    assert slow.has_logged("its downloads are slow")
    assert not slow.seen(events.Reduced, round=index)
    assert {trained.tokens for trained in slow.seen(events.Trained)} == {
        CONFIG.round_tokens // PEERS
    }
    require_all_accepted(world)


@pytest.mark.nightly
def test_slow_reducer_gives_up_although_its_group_of_three_waits_for_its_receipts(
    world: World, machines: list[Machine]
) -> None:
    world.machines.pop()
    slow = machines[5]
    slow.link.down_mbit = 12
    world.start_run(CONFIG)
    world.until_round(1)
    # One of the seven is a spare from the start.
    assert list_stopped(world) == ([slow] if slow.seen(events.Reduced, round=0) else [])
    assert not slow.seen(events.Reduced, round=1)


@pytest.mark.nightly
def test_slow_peer_resumes_only_once_its_downlink_is_fast(
    world: World, machines: list[Machine]
) -> None:
    slow = machines[5]
    slow.link.down_mbit = 12
    world.start_run(CONFIG)
    world.until_round(5)
    assert not slow.seen(events.ReducingResumed)
    slow.link.down_mbit = machines[0].link.down_mbit
    # Its senders' uplinks limit most downloads, so it may take some rounds until one proves fast.
    world.until(lambda: slow.seen(events.ReducingResumed) or world.last_round >= 15)
    assert slow.has_logged("takes part in summing updates again")
    world.pass_rounds(2)
    assert slow.seen(events.Reduced, round=world.last_round)
    assert len(slow.seen(events.ReducingStopped)) == 1
    require_all_accepted(world)


@pytest.mark.nightly
@pytest.mark.parametrize("slow", ["three uplinks", "all uplinks", "all downlinks"])
def test_no_peer_gives_up_for_slow_senders_or_an_evenly_slow_network(
    world: World, machines: list[Machine], slow: str
) -> None:
    for machine in machines[-3:] if slow == "three uplinks" else machines:
        if slow == "all downlinks":
            machine.link.down_mbit = 12
        else:
            machine.link.mbit /= 2
    world.start_run(CONFIG)
    world.until_round(1)
    assert list_stopped(world) == []
    require_all_accepted(world)
