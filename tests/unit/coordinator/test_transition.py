"""Block validation in `apply`; a rejected block changes nothing."""

import re
from dataclasses import replace
from typing import Any

import pytest

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import (
    BlobHash,
    BlockHash,
    Height,
    PeerId,
    SeedSignature,
    StateRoot,
    View,
)
from psyche_p2p.coordinator import (
    apply,
    compute_block_hash,
    decode_command,
    encode_command,
    encode_state,
    next_seed,
    proposer_order,
    state_root,
)
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.wire import Block, Phase
from psyche_p2p.wire.commands import OpenEpoch
from tests.support.coordinator.world import World, identity, make_config


def next_block() -> tuple[World, Block]:
    world = World.start(make_config())
    world.wait(2)
    return world, world.propose([OpenEpoch(world.state.epoch)])


def test_valid_block_advances_the_state() -> None:
    world, block = next_block()
    after = apply(world.state, block)
    assert (after.height, after.block_hash) == (1, compute_block_hash(block))
    assert (after.time_ms, after.seed) == (block.time_ms, block.seed)
    assert state_root(after) == block.state_root
    assert apply(world.state, block) == after


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"height": Height(2)}, "height 2 does not follow 0"),
        ({"prev_hash": BlockHash(bytes(32))}, "it follows block"),
        ({"time_ms": 1}, "before the last block's"),
        ({"commands": ()}, "0 commands"),
        ({"commands": (b"",) * 257}, "257 commands"),
        ({"commands": (b"junk",)}, "not a command"),
        ({"view": View(1)}, "view 1 is"),
        ({"proposer": PeerId(identity(40).peer_id)}, "proposed it"),
        ({"seed": BlobHash(bytes(32))}, "not the hash of its seed signature"),
        ({"seed_signature": SeedSignature(bytes(80))}, "did not sign the previous seed"),
        ({"state_root": StateRoot(bytes(32))}, "the block ends in state"),
        ({"time_ms": 2**63 - 1}, "the block ends in state"),
    ],
)
def test_invalid_block_is_rejected_with_its_reason(changes: dict[str, Any], reason: str) -> None:
    world, block = next_block()
    before = encode_state(world.state)
    changed = replace(block, **changes)
    with pytest.raises(Rejected, match=re.escape(reason)):
        apply(world.state, changed)
    assert encode_state(world.state) == before


def test_a_block_whose_last_command_is_refused_changes_nothing() -> None:
    world, block = next_block()
    twice = replace(block, commands=block.commands * 2)
    with pytest.raises(Rejected, match="the run is in WARMUP"):
        apply(world.state, twice)
    assert world.state.phase is Phase.WAITING_FOR_MEMBERS


def test_the_seed_signature_is_bound_to_run_height_and_seed() -> None:
    world, block = next_block()
    proposer: Identity = world.people[block.proposer]
    for message in (
        bytes(32) + (1).to_bytes(8, "little") + world.state.seed,
        world.run_id + (2).to_bytes(8, "little") + world.state.seed,
        world.run_id + (1).to_bytes(8, "little") + bytes(32),
        world.run_id + world.state.seed,
    ):
        signature = SeedSignature(proposer.sign("seed", message))
        seed = next_seed(world.state.seed, signature)
        with pytest.raises(Rejected, match=r"^its proposer did not sign the previous seed$"):
            apply(world.state, replace(block, seed=seed, seed_signature=signature))


def test_every_view_has_its_proposer_and_they_take_turns() -> None:
    world, _ = next_block()
    order = proposer_order(world.state)
    for view in range(9):
        block = world.propose([OpenEpoch(world.state.epoch)], view=view)
        assert block.proposer == order[view % 4]
        assert apply(world.state, block).height == 1


def test_non_canonical_command_is_rejected() -> None:
    data = encode_command(OpenEpoch(World.start(make_config()).state.epoch))
    decode_command(data)
    for damaged in (b"", data + b"\0", data[:-1], b"\x08\x63", b"\x08\x04\x12\x02\x08\x00"):
        if damaged != data:
            with pytest.raises(Rejected, match="not a command"):
                decode_command(damaged)
