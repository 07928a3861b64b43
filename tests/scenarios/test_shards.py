"""Sharded aggregation, and helper mode with and without it."""

from collections import defaultdict

import numpy as np
import pytest
from lab.attacks.byzantine_peer import ByzantineDriver
from lab.attacks.catalogue import Attack
from lab.virtual.scenes import (
    ADAMW,
    list_dropped,
    start_run,
    start_with_attacker,
    tiny_run,
)
from lab.virtual.world import World
from numpy.typing import NDArray

from psyche_p2p.blobs import read_layout
from psyche_p2p.common import events
from psyche_p2p.common.ids import Helper, RoundIndex
from psyche_p2p.member.effects import Effect
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.optim.replica import STATE_PREFIX
from psyche_p2p.training.ipc.rounds import list_shards
from psyche_p2p.wire import BlobKind
from psyche_p2p.wire.messages import ShardSum

_SHARDED = "committee.group_size=2"


def until_sharded(world: World) -> None:
    world.until(lambda: world.rounds and world.rounds[world.last_round].shards > 1)


def require_equal_sums(world: World) -> None:
    """Assert that the reducers of each shard agree, and that their sums move the model."""
    sizes = defaultdict[tuple[int, int], set[int]](set)
    for machine in world.machines:
        for reduced in machine.seen(events.Reduced):
            sizes[reduced.round, reduced.shard].add(reduced.size_bytes)
    most = max(closed.shards for closed in world.rounds.values())  # a joiner's vote can add one
    assert most > 1
    assert {shard for index, shard in sizes if index in world.rounds} == set(range(most))
    assert {len(found) for found in sizes.values()} == {1}
    roots = {event.param_round: event.roots for event in world.machines[0].seen(events.Applied)}
    assert any(roots[i] != roots[i + 1] for i, _ in sizes if {i, i + 1} <= roots.keys())


@pytest.mark.ci_cases("adamw")
def test_trainer_killed_in_mid_scatter_catches_up_from_sums(
    world: World, optimizer: tuple[str, ...]
) -> None:
    """It restarts, and a peer of the smallest tier joins late: both need the optimizer's state."""
    founder, victim, *_ = start_run(world, (0, 0, 1, None, None), *optimizer, _SHARDED)
    until_sharded(world)
    pieces: set[bytes] = set()

    def serve_one_piece(method: str, data: bytes) -> bytes | None:
        if method == "Fetch" and read_layout(data).header.kind is BlobKind.PIECE:
            pieces.add(data)
        return None if len(pieces) > 1 else data

    victim.link.tamper = serve_one_piece
    world.until(lambda: len(pieces) > 1)
    victim.kill()
    victim.link.tamper = None
    world.until(lambda: list_dropped(world))
    victim.start()
    world.until_training(founder, victim, world.join(world.add(tier=2)))
    world.expect_one_root()
    require_equal_sums(world)


def test_false_sums_are_never_settled_and_cost_the_seat(world: World) -> None:
    forged, settled = set[ShardSum](), set[ShardSum]()

    class Recording(ByzantineDriver):
        def with_negated_sum(self, honest: ShardSum, index: RoundIndex) -> ShardSum:
            forged.add(false := super().with_negated_sum(honest, index))
            return false

        def _perform(self, effect: Effect) -> None:
            super()._perform(effect)
            settled.update(named for closed in self.state.closed_rounds for named in closed.sums)

    *_, attacker = (world.add(tier) for tier in (0, 0, None, None))
    attacker.driver_type = Recording
    world.start_run(tiny_run(_SHARDED))
    until_sharded(world)
    attacker.attack(Attack.FALSE_SUM)
    world.until(lambda: world.rounds[world.last_round].shards == 1)  # three seats are one group
    world.expect_one_root()
    assert len(forged) >= 2
    assert forged.isdisjoint(settled)
    assert len(settled) == sum(
        closed.shards for closed in world.rounds.values() if closed.shards > 1
    )


def test_dishonest_group_cannot_exceed_the_declared_norms(world: World) -> None:
    """Two of seven voters are a whole group, and starve the spot checks of their own pieces."""
    machines = [world.add() for _ in range(7)]
    for machine in machines:
        machine.turn_byzantine()
    world.start_run(tiny_run(_SHARDED))
    until_sharded(world)
    groups = ([m for m in machines if m.seen(events.Reduced, shard=shard)] for shard in range(3))
    colluders = next(group for group in groups if len(group) == 2)
    shard = colluders[0].seen(events.Reduced)[-1].shard
    for colluder in colluders:
        colluder.attack(Attack.LONG_SUM)
        colluder.link.tamper = lambda method, data: None if method == "Excerpt" else data
    world.pass_rounds(1)
    assert not world.rounds[world.last_round].void_shards
    for witness in (machine for machine in machines if machine.is_honest):
        assert witness.has_logged(f"its sum of shard {shard}: the sum's norm")
        assert witness.seen(events.Reduced, round=world.last_round, shard=shard)
    world.expect_one_root()


def test_piece_that_is_longer_than_its_index_says_never_counts(world: World) -> None:
    *_, attacker = start_with_attacker(world, (0, 0, None, None, 0), *ADAMW, _SHARDED)
    until_sharded(world)
    attacker.attack(Attack.FALSE_NORM)
    first = attacker.seen(events.Trained)[-1].round + 1
    reason = "the piece's norm is not what its index says"
    world.until(lambda: any(machine.has_logged(reason) for machine in world.machines))
    world.pass_rounds(2)
    world.expect_one_root()
    assert not any(attacker.id in c.trainers for c in world.rounds.values() if c.round >= first)


@pytest.mark.ci_cases("muloco")
def test_void_shard_leaves_its_weights_and_moments_alone(
    world: World, optimizer: tuple[str, ...]
) -> None:
    decaying = "optimizer.weight_decay=0.1"
    founder, *_ = machines = start_run(world, (0, 1, None, None), *optimizer, decaying, _SHARDED)
    until_sharded(world)
    void = world.last_round + 3

    def withhold_shard(method: str, data: bytes) -> bytes | None:
        """Once the reducers of shard 0 have its pieces, no other peer gets those or the sum."""
        header = read_layout(data).header if method == "Fetch" else None
        if header is None or (header.round, header.shard) != (void, 0):
            return data
        is_reduced = any(m.seen(events.Reduced, round=void, shard=0) for m in machines)
        return None if is_reduced and header.kind in (BlobKind.PIECE, BlobKind.SUM) else data

    def read_state(rounds: int) -> NDArray[np.float32]:
        """Return the weights and each moment as rows."""
        world.until(lambda: founder.seen(events.Applied, param_round=rounds))
        assert founder.replica.rounds == rounds
        arrays, weights = founder.replica.to_arrays(UNIVERSAL), founder.replica.weights
        moments = (arrays[STATE_PREFIX + name] for name in founder.replica.optimizer.moment_names)
        return np.stack([np.concatenate([w.ravel() for w in weights.values()]), *moments])

    for machine in machines:
        machine.link.tamper = withhold_shard
    has_changed = read_state(void) != read_state(void + 1)
    assert world.rounds[void].void_shards == (0,)
    for shard in list_shards(tiny_run().model, 2):
        for stripe in shard.stripes:
            by_row = has_changed[:, stripe.parts[UNIVERSAL]].any(1)
            assert set(by_row) == {shard.index == 1}
    world.expect_one_root()


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("changes", "is_sharded"), [(ADAMW, False), ((), True)], ids=["whole-adamw", "sharded-muloco"]
)
def test_helpers_pass_audits(world: World, changes: tuple[str, ...], is_sharded: bool) -> None:
    helpers = (Helper(50), Helper(50), Helper(25))
    trainers = [world.add(helper=helper) for helper in helpers]
    if is_sharded:
        world.add(None)  # the fourth reducer
    world.start_run(tiny_run(*changes, "committee.audit_fraction=0.5", _SHARDED))

    def list_audits() -> list[events.Audited]:
        return [audit for machine in trainers for audit in machine.seen(events.Audited)]

    world.until(lambda: len({a.peer for a in list_audits()}) == 3)
    world.expect_one_root()
    assert {audit.verdict for audit in list_audits()} == {"pass"}
    assert trainers[1].has_logged("as a helper that trains 50%")
    if is_sharded:
        require_equal_sums(world)


@pytest.mark.nightly
def test_ten_machines_train_under_a_deciding_owner(world: World) -> None:
    machines = start_run(world, [0] * 10, "committee.owner_decides=true")
    world.until_training(*machines)
    for friend in machines[4:]:
        friend.kill()
    world.until_training(*machines[:4])
    world.expect_one_root()
