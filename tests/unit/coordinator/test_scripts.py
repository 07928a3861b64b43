"""A script's run keeps the steps of its recipe: exact batches, each row once, and an early end."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import BlobHash
from psyche_p2p.config import RunConfig
from psyche_p2p.coordinator import decode_state, encode_state, learning_rate_from_bits
from psyche_p2p.coordinator.state.budget import count_budgeted
from psyche_p2p.wire import Commitment, Phase
from psyche_p2p.wire.messages import OwnerAction
from psyche_p2p.wire.records import OpenRound, Slot
from tests.support.coordinator.scripted import BATCH, STEPS, make_script_config
from tests.support.coordinator.world import World, identity, make_config, make_join
from tests.unit.coordinator.test_owner import OWNER, order
from tests.unit.coordinator.test_round_size import miss_deadline

HOST, GUEST = identity(1).peer_id, identity(2).peer_id
CONFIG = make_script_config(OWNER.peer_id)


def start(
    speeds: tuple[int, ...] = (1000, 1000),
    own_samples: int | None = None,
    config: RunConfig = CONFIG,
    kind: type[World] = World,
) -> World:
    """Begin a run. With `own_samples`, the guest has private data."""
    joins = {index: make_join(tokens_per_s=speed) for index, speed in enumerate(speeds, 1)}
    capabilities = replace(joins[2].capabilities, own_samples=own_samples)
    joins[2] = replace(joins[2], capabilities=capabilities)
    world = kind.start(config, joins)
    world.speeds = {identity(index).peer_id: speed for index, speed in enumerate(speeds, 1)}
    world.run_until(Phase.TRAIN)
    return world


def finish(world: World) -> list[dict[str, range]]:
    """Run to the end, and return the accepted samples of each round, by trainer."""
    world.run_until(Phase.FINISHED, limit=5000)
    closed = {each.round: each for state in world.past for each in state.closed_rounds}
    return [
        {blob.trainer: range(blob.batch.start, blob.batch.end) for blob in closed[index].accepted}
        for index in sorted(closed)
    ]


def list_samples(batches: dict[str, range]) -> list[int]:
    return sorted(sample for batch in batches.values() for sample in batch)


@pytest.mark.parametrize("speeds", [(1000, 1000), (1000, 200), (1000, 58), (1000, 700, 300)])
@pytest.mark.slow
def test_each_round_is_one_batch_of_the_recipe(speeds: tuple[int, ...]) -> None:
    """At 58, other runs would give the slow trainer a sample on top of the batch."""
    rounds = finish(start(speeds))
    expected = [list(range(step * BATCH, (step + 1) * BATCH)) for step in range(STEPS)]
    assert [list_samples(batches) for batches in rounds] == expected


@pytest.mark.parametrize("speeds", [(1000, 1000, 1000, 1000), (300, 300, 300, 3000)])
@pytest.mark.slow
def test_lost_machine_costs_two_steps_and_each_row_counts_once(speeds: tuple[int, ...]) -> None:
    world = start(speeds)
    world.run_until(Phase.TRAIN, rounds=3)
    world.dead.add(identity(4).peer_id)
    rounds = finish(world)
    trained = Counter(sample for batches in rounds for sample in list_samples(batches))
    assert trained == Counter(range(STEPS * BATCH))
    assert STEPS < len(rounds) <= STEPS + 2
    for opened in (opened for state in world.past for opened in state.open_rounds):
        rate = 0.5 * count_budgeted(opened.slots) / BATCH
        assert learning_rate_from_bits(opened.learning_rate_bits) == rate


def test_trainer_keeps_its_place_in_the_batch() -> None:
    assert len({batches[GUEST].start % BATCH for batches in finish(start())}) == 1


@pytest.mark.slow
def test_private_rows_come_on_top_of_the_hosts_batch() -> None:
    world = start(own_samples=3)
    assert decode_state(encode_state(world.state), CONFIG) == world.state
    rounds = finish(world)
    assert [batches[HOST] for batches in rounds] == [
        range(step * BATCH, (step + 1) * BATCH) for step in range(STEPS)
    ]
    assert {len(batches[GUEST]) for batches in rounds} == {3}


def test_slow_machine_trains_the_private_rows_that_it_can_finish() -> None:
    rounds = finish(start((1000, 250), own_samples=BATCH))
    assert {len(batches[GUEST]) for batches in rounds} == {BATCH // 4}


class _Twins(World):
    def _commitment(self, opened: OpenRound, slot: Slot) -> Commitment:
        return replace(super()._commitment(opened, slot), payload_hash=BlobHash(bytes(32)))


def test_identical_gradients_add_no_steps() -> None:
    rounds = finish(start(kind=_Twins))
    assert [len(batches) for batches in rounds] == [2] * STEPS


@pytest.mark.slow
@pytest.mark.parametrize(("link_ms", "expected"), [(0, 4), (700, 2)])
def test_bits_fall_for_a_slow_link_but_not_for_an_evaluation(link_ms: int, expected: int) -> None:
    """Apart from the link and the evaluation, trainers wait for a fifth of their time."""
    world = start(config=make_script_config(steps=40))
    training_ms = world.state.open_rounds[0].planned_ms
    for index in range(16):
        evaluation_ms = 60_000 if index in (0, 1) else 0
        exchange_ms = link_ms * world.state.open_rounds[0].bits
        turnaround_ms = round(2.5 * training_ms) + exchange_ms + evaluation_ms
        world.turnarounds_ms = dict.fromkeys((HOST, GUEST), turnaround_ms)
        world.transfers_ms = dict.fromkeys((HOST, GUEST), exchange_ms)
        world.run_until(Phase.TRAIN, rounds=index + 1)
    assert world.state.sizing.bits == expected


def test_missed_deadline_leaves_a_script_two_bits() -> None:
    world = start((1000, 1000, 1000))
    miss_deadline(world)
    assert world.state.sizing.bits == 2


def test_owner_ends_the_run_after_its_open_rounds() -> None:
    world = start()
    world.run_until(Phase.TRAIN, rounds=3)
    open_until = world.state.next_round
    order(world, OwnerAction.FINISH, None)
    assert len(finish(world)) == open_until < STEPS


def test_audited_run_cannot_be_finished_early() -> None:
    world = start(config=make_config(run={"owner": OWNER.peer_id}))
    world.run_until(Phase.TRAIN, rounds=3)
    with pytest.raises(Rejected, match="a run with audits"):
        order(world, OwnerAction.FINISH, None)
