"""The token budget: missing samples are dealt again, and only accepted ones end the run."""

import random
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from psyche_p2p.common.ids import MAX_GAPS, BatchInterval, BlobHash, Tier
from psyche_p2p.coordinator import State, learning_rate_from_bits
from psyche_p2p.coordinator.state.budget import (
    count_unassigned,
    deal_samples,
    is_spent,
    settle_samples,
)
from psyche_p2p.wire import AttestedBlob, Phase
from psyche_p2p.wire.records import ClosedRound, Slot
from tests.support.coordinator.world import World, identity, make_config

BATCH = 24


def start(total_rounds: int, peers: int = 4, **sections: Any) -> World:
    world = World.start(make_config(run={"total_rounds": total_rounds}, **sections), peers)
    world.run_until(Phase.TRAIN)
    return world


def close_round(world: World, missing: Iterable[int] = ()) -> ClosedRound:
    """Close the head round without the updates of these peers."""
    world.busy = {identity(index).peer_id for index in missing}
    assert world.state.phase is Phase.TRAIN
    count = world.state.closed_count
    while world.state.closed_count == count:
        if not world.step():
            world.wait(10)
    return world.state.closed_rounds[-1]


def list_samples(batches: Iterable[BatchInterval]) -> list[int]:
    return sorted(sample for batch in batches for sample in batch.indices)


class Dealer:
    """The budget of a run without its members: rounds of any slots, of which any prefixes count."""

    _STATE = start(1).state

    def __init__(self, total: int) -> None:
        rules = replace(self._STATE.rules, total_samples=total)
        self.state: State = replace(self._STATE, rules=rules, open_rounds=(), data_index=0)
        self.trained: list[int] = []

    def open(self, sizes: Sequence[int]) -> tuple[Slot, ...]:
        planned = [
            Slot(BatchInterval(0, size), identity(number).peer_id, Tier(0), None)
            for number, size in enumerate(sizes)
        ]
        state, slots = deal_samples(self.state, planned)
        opened = replace(self._STATE.open_rounds[0], slots=slots)
        self.state = replace(state, open_rounds=(*state.open_rounds, opened))
        return slots

    def close(self, counts: Sequence[int]) -> None:
        """Close the oldest round, of whose slots so many samples each were trained."""
        head, *rest = self.state.open_rounds
        digest = BlobHash(bytes(32))
        accepted = []
        for slot, count in zip(head.slots, counts, strict=True):
            if count:
                untrained = slot.batch.size - count
                accepted.append(AttestedBlob(slot.batch, slot.trainer, digest, digest, untrained))
            if not slot.is_spare:
                self.trained += list(slot.batch.indices)[:count]
        self.state = replace(settle_samples(self.state, head, accepted), open_rounds=tuple(rest))


def play_randomly(total: int, depth: int, seed: int) -> Dealer:
    """Spend a budget with slots of changing number and size, of which any prefixes are trained."""
    rng, dealer = random.Random(seed), Dealer(total)
    while not is_spent(dealer.state):
        while len(dealer.state.open_rounds) <= depth and count_unassigned(dealer.state):
            plan = [rng.choice((1, 2, 7, 8, 30)) for _ in range(rng.randint(1, 5))]
            slots = dealer.open(plan)
            assert all(s.batch.size <= size for size, s in zip(plan, slots, strict=True))
            assert max(Counter(list_samples(slot.batch for slot in slots)).values()) == 1
        slots = dealer.state.open_rounds[0].slots
        dealer.close([rng.choice((0, rng.randint(1, s.batch.size), s.batch.size)) for s in slots])
        assert len(dealer.state.returned_batches) <= 20
    assert not dealer.state.open_rounds
    return dealer


@given(st.integers(1, 1500), st.integers(0, 1), st.integers(0, 1 << 32))
def test_every_sample_of_the_budget_is_accepted_exactly_once(
    total: int, depth: int, seed: int
) -> None:
    dealer = play_randomly(total, depth, seed)
    assert sorted(dealer.trained) == list(range(total))


def test_missing_batch_is_dealt_before_fresh_samples() -> None:
    dealer = Dealer(1000)
    dealer.open([8, 8, 8])
    dealer.close([8, 0, 8])
    assert [slot.batch.start for slot in dealer.open([8, 8, 8])] == [8, 24, 32]


def test_slot_takes_several_returned_intervals_and_then_fresh_samples() -> None:
    dealer = Dealer(1000)
    dealer.open([10] * (MAX_GAPS + 1))
    dealer.close([8] * (MAX_GAPS + 1))
    first, second = (slot.batch for slot in dealer.open([10, 10]))
    assert first.parts == [range(8, 10), range(18, 20), range(28, 30), range(38, 40), range(50, 52)]
    assert second.parts == [range(48, 50), range(52, 60)]
    assert not dealer.state.returned_batches


def test_last_round_is_scaled_down_and_keeps_every_trainer() -> None:
    assert [slot.batch.size for slot in Dealer(20).open([30, 10])] == [15, 5]
    slots = Dealer(1).open([8, 8, 8])
    assert [(s.batch.size, s.is_spare) for s in slots] == [(1, False), (1, True), (1, True)]


@pytest.mark.slow
@pytest.mark.parametrize("depth", [0, 1])
def test_run_without_faults_opens_only_the_rounds_it_needs(depth: int) -> None:
    world = start(3, optimizer={"overlap": bool(depth)})
    world.run_until(Phase.FINISHED)
    assert (world.state.next_round, world.state.trained_tokens) == (3, 3 * BATCH * 128)


def test_last_rounds_missing_updates_open_another_round() -> None:
    world = start(2)
    closed = [close_round(world), close_round(world, missing=[2])]
    assert world.state.phase is Phase.TRAIN
    closed.append(close_round(world))
    assert not world.state.open_rounds
    batches = [blob.batch for each in closed for blob in each.accepted]
    assert list_samples(batches)[: 2 * BATCH] == list(range(2 * BATCH))
    world.run_until(Phase.FINISHED)


def test_round_closes_when_its_batches_are_not_in_slot_order() -> None:
    world = start(10, optimizer={"overlap": False})
    head = world.state.open_rounds[0]
    swapped = zip(head.slots, reversed(head.slots), strict=True)
    slots = tuple(replace(slot, batch=other.batch) for slot, other in swapped)
    world.state = replace(world.state, open_rounds=(replace(head, slots=slots),))
    assert [blob.batch for blob in close_round(world).accepted] == [slot.batch for slot in slots]


@pytest.mark.slow
def test_round_without_updates_advances_neither_budget_nor_schedule() -> None:
    schedule = {"kind": "linear", "warmup_rounds": 2}
    calm, hurt = (start(6, schedule=schedule, optimizer={"overlap": False}) for _ in range(2))
    expected = [close_round(calm) for _ in range(6)]
    closed = [close_round(hurt, missing=range(1, 5) if n in (1, 4) else ()) for n in range(8)]
    rates = [each.learning_rate_bits for each in closed if each.accepted]
    assert rates == [each.learning_rate_bits for each in expected]
    assert learning_rate_from_bits(rates[0]) == pytest.approx(6e-3)
    assert hurt.state.phase is calm.state.phase is Phase.COOLDOWN


def test_run_that_delivers_nothing_closes_one_round_per_deadline() -> None:
    world = start(2)
    times_ms = [world.clock_ms]
    for _ in range(6):
        close_round(world, missing=range(1, 5))
        times_ms.append(world.clock_ms)
    assert all(later - earlier >= 60_000 for earlier, later in pairwise(times_ms))
    assert (world.state.phase, world.state.trained_tokens) == (Phase.TRAIN, 0)
