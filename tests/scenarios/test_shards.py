"""Sharded aggregation, and helper mode with and without it."""

from __future__ import annotations

from collections import defaultdict

import pytest
from lab.virtual.scenes import (
    list_dropped,
    start_run,
    tiny_run,
)
from lab.virtual.world import World

from psyche_p2p import events
from psyche_p2p.blobs import read_layout
from psyche_p2p.ids import Helper, Tier
from psyche_p2p.wire import BlobKind

pytestmark = pytest.mark.slow
_WINDOW = 4


def until_sharded(world: World) -> None:
    world.until(lambda: world.rounds and world.rounds[world.last_round].shards > 1)


def require_equal_sums(world: World) -> None:
    """Assert that the reducers of each of two shards agree, and that their sums move the model."""
    sizes = defaultdict[tuple[int, int], set[int]](set)
    for machine in world.machines:
        for reduced in machine.seen(events.Reduced):
            sizes[reduced.round, reduced.shard].add(reduced.size_bytes)
    assert {shard for _, shard in sizes} == {0, 1}
    assert {len(found) for found in sizes.values()} == {1}
    roots = {event.param_round: event.roots for event in world.machines[0].seen(events.Applied)}
    assert any(roots[i] != roots[i + 1] for i, _ in sizes if {i, i + 1} <= roots.keys())


def test_trainer_killed_in_mid_scatter_catches_up_from_sums(world: World) -> None:
    founder, victim, *_ = start_run(world, (0, 0, 1, None, None), "committee.group_size=2")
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


@pytest.mark.parametrize("is_sharded", [False, True], ids=["whole", "sharded"])
def test_helpers_pass_audits_after_a_rotation(world: World, is_sharded: bool) -> None:
    helpers = (None, Helper(Tier(1), 50), Helper(Tier(1), 25))
    trainers = [world.add(helper=helper) for helper in helpers]
    if is_sharded:
        world.add(None)  # the fourth reducer
    audited = ("committee.audit_fraction=1", f"optimizer.reset_interval_rounds={_WINDOW}")
    world.start_run(tiny_run(*audited, "committee.group_size=2"))

    def list_audits() -> list[events.Audited]:
        return [audit for machine in trainers for audit in machine.seen(events.Audited)]

    world.until(
        lambda: len({a.peer for a in list_audits() if a.first_round >= _WINDOW and a.rounds}) == 3
    )
    world.expect_one_root()
    assert {audit.verdict for audit in list_audits()} == {"pass"}
    assert trainers[1].has_logged("as a helper 50%")
    if is_sharded:
        require_equal_sums(world)
