"""Block building: which commands are due, and that they always fit into a block."""

from dataclasses import replace

import pytest

from psyche_p2p.common.ids import (
    MAX_GAPS,
    MAX_TIER,
    BatchInterval,
    BlobHash,
    EpochIndex,
    ParamRoot,
    RoundIndex,
    Signature,
)
from psyche_p2p.config.fields import MAX_BLOB_BYTES
from psyche_p2p.coordinator import Statements, due_commands, due_times_ms, encode_command
from psyche_p2p.coordinator.state.rules import (
    MAX_ADDRESS_CHARACTERS,
    MAX_ADDRESSES,
    MAX_COMMITTEE,
    MAX_CONTRIBUTIONS,
    MAX_DEVICE_CHARACTERS,
    MAX_ENVIRONMENT_CHARACTERS,
)
from psyche_p2p.coordinator.tally import encode_held
from psyche_p2p.wire import Block, Capabilities, Phase, Withdraw, max_encoded_bytes
from psyche_p2p.wire.commands import (
    Admit,
    CloseRound,
    Contribution,
    OpenEpoch,
    OwnerCommand,
    Release,
    Witnessing,
)
from psyche_p2p.wire.envelope import MAX_ENVELOPE_BYTES
from psyche_p2p.wire.messages import Attestation, AttestedBlob, OwnerAction, OwnerOrder, RoundSize
from tests.support.coordinator.world import (
    START_MS,
    World,
    identity,
    make_config,
    make_join,
    make_listed_config,
)

HUGE = 2**63 - 1
MOST_SIDE_BYTES = 2 * 4096
HEADER_BYTES = 400
DIGEST = BlobHash(bytes(32))
SIGNATURE = Signature(bytes(64))
ROOTS = (ParamRoot(bytes(32)),) * (MAX_TIER + 1)
LARGEST_OFFER = (1 << 21) - 1
"""With one for every trainer, a round would have half a billion samples."""
LARGEST_WISH = RoundSize((1 << 32) - 1, 1.2, (1 << 32) - 1, has_early_steps=True)


def test_the_largest_close_fits_into_a_block_beside_everything_else() -> None:
    contributions = tuple(
        Contribution(index, DIGEST, MAX_BLOB_BYTES, DIGEST, HUGE, SIGNATURE, True, LARGEST_OFFER)
        for index in range(MAX_CONTRIBUTIONS)
    )
    held = encode_held(range(MAX_CONTRIBUTIONS), MAX_CONTRIBUTIONS)
    witnessings = tuple(
        Witnessing(index, held, RoundIndex(HUGE), ROOTS, SIGNATURE, True, LARGEST_WISH)
        for index in range(MAX_COMMITTEE)
    )
    command = CloseRound(EpochIndex(HUGE), RoundIndex(HUGE), contributions, witnessings)
    size_bytes = len(encode_command(command))
    assert size_bytes + MOST_SIDE_BYTES + HEADER_BYTES <= max_encoded_bytes(Block)


def test_attestation_of_the_most_batches_with_the_most_gaps_fits_into_gossip() -> None:
    start, *gaps, end = range(HUGE - 2 * MAX_GAPS - 2, HUGE)
    batch = BatchInterval(start, end, tuple(gaps))
    blob = AttestedBlob(batch, identity(1).peer_id, DIGEST, DIGEST, LARGEST_OFFER)
    blobs = (blob,) * MAX_CONTRIBUTIONS
    last = RoundIndex(HUGE)
    said = Attestation(EpochIndex(HUGE), last, blobs, last, ROOTS, True, LARGEST_WISH)
    envelope = World.start(make_config(), 1).envelope(identity(1).peer_id, said)
    assert envelope.message == said
    assert len(envelope.raw) <= MAX_ENVELOPE_BYTES


def test_the_largest_admissible_join_finds_room() -> None:
    world = World.start(make_listed_config(), 2)
    big = replace(
        make_join(),
        addresses=("x" * MAX_ADDRESS_CHARACTERS,) * MAX_ADDRESSES,
        capabilities=Capabilities(
            HUGE,
            HUGE,
            "\U0001f40c" * MAX_DEVICE_CHARACTERS,
            environment="\U0001f40c" * MAX_ENVIRONMENT_CHARACTERS,
        ),
    )
    pool = Statements(joins=(world.sign(identity(9).peer_id, big),))
    assert len(due_commands(world.state, pool, world.clock_ms)) == 1


def test_join_makes_a_block_due_and_precedes_its_phase_command() -> None:
    world = World.start(make_listed_config(), 4)
    join = Statements(joins=(world.sign(identity(9).peer_id, make_join()),))
    assert [type(command) for command in due_commands(world.state, join, world.clock_ms)] == [Admit]
    world.wait(2)
    due = due_commands(world.state, join, world.clock_ms)
    assert [type(command) for command in due] == [Admit, OpenEpoch]
    world.run_until(Phase.TRAIN)
    assert [type(command) for command in due_commands(world.state, join, world.clock_ms)] == [Admit]
    statements = replace(world.statements(), joins=join.joins)
    due = due_commands(world.state, statements, world.clock_ms)
    assert [type(command) for command in due] == [Admit, CloseRound]
    world.decide(*due)


def test_a_withdrawal_is_due_at_once() -> None:
    world = World.start(make_config(), 4)
    world.run_until(Phase.TRAIN)
    leaver = world.state.members[0].peer
    pool = Statements(
        withdrawals=(world.sign(leaver, Withdraw(world.state.epoch, "", START_MS + 1)),)
    )
    due = due_commands(world.state, pool, world.clock_ms)
    assert [type(command) for command in due] == [Release]


def test_invalid_commands_are_skipped_and_block_nothing() -> None:
    """Covers an oversized join, a stale join and a non-member's withdrawal."""
    world = World.start(make_listed_config(), 2)
    big = replace(make_join(), addresses=("x" * 256,) * 16)
    pool = Statements(
        joins=(
            world.sign(identity(8).peer_id, big),
            world.sign(identity(1).peer_id, make_join()),
            world.sign(identity(9).peer_id, make_join()),
        ),
        withdrawals=(world.sign(identity(20).peer_id, Withdraw(EpochIndex(0), "", START_MS + 1)),),
    )
    (command,) = due_commands(world.state, pool, world.clock_ms)
    assert isinstance(command, Admit)
    assert command.peer == identity(9).peer_id


@pytest.mark.slow
def test_more_joins_than_fit_come_in_later_blocks() -> None:
    world = World.start(make_listed_config(), 2)
    joins = tuple(world.sign(identity(index).peer_id, make_join()) for index in range(3, 60))
    pool, blocks = Statements(joins=joins), 0
    while commands := due_commands(world.state, pool, world.clock_ms):
        world.decide(*commands)
        blocks += 1
    assert len(world.state.applicants) == 59
    assert 1 < blocks < 10


@pytest.mark.parametrize("phase", [Phase.WAITING_FOR_MEMBERS, Phase.WARMUP, Phase.COOLDOWN])
def test_block_becomes_due_exactly_at_its_due_time(phase: Phase) -> None:
    world = World.start(make_config(run={"total_rounds": 1}), 3)
    world.run_until(phase)
    if phase is Phase.WARMUP:
        world.dead.add(world.state.members[0].peer)
    due_ms = due_times_ms(world.state)[0]
    assert due_commands(world.state, world.statements(), due_ms - 1) == ()
    assert len(due_commands(world.state, world.statements(), due_ms)) == 1


def test_order_of_a_non_owner_is_not_proposed() -> None:
    owner, stranger = identity(60), identity(61)
    world = World.start(make_config(run={"owner": owner.peer_id}), 3)
    orders = tuple(
        world.sign(key.peer_id, OwnerOrder(OwnerAction.PAUSE, nonce))
        for key, nonce in ((stranger, 1), (owner, 2), (stranger, 3))
    )
    due = due_commands(world.state, Statements(orders=orders), world.clock_ms)
    assert [command.order.nonce for command in due if isinstance(command, OwnerCommand)] == [2]
    world.decide(*due)
    assert world.state.phase is Phase.PAUSED
