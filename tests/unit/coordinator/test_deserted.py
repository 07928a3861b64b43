"""A round closes once a quorum waits no longer, which no proposer or minority can fake."""

from collections.abc import Sequence
from dataclasses import replace

import pytest

from psyche_p2p.common.errors import Rejected
from psyche_p2p.coordinator.proposal import due_commands, make_close_round
from psyche_p2p.coordinator.state.committee import find_decider
from psyche_p2p.wire import Phase
from psyche_p2p.wire.commands import CloseRound
from tests.support.coordinator.closing import (
    close,
    close_without,
    commitments_of,
    head,
    holding,
    in_training,
)
from tests.support.coordinator.world import World, make_config


@pytest.fixture
def world() -> World:
    return in_training(4, rounds=3)


def make_command(world: World, held: Sequence[int], given_up: int) -> CloseRound:
    """Three witnesses hold so many updates each, and the first few have given up on the rest."""
    opened = head(world)
    updates = [(signed.sender, signed.message) for signed in commitments_of(world)]
    attestations = []
    for number, (witness, count) in enumerate(zip(opened.committee, held, strict=False)):
        attestation = world.attestation(opened, updates[:count], witness)
        attestations.append(
            world.sign(witness, replace(attestation, is_deserted=number < given_up))
        )
    statements = replace(world.statements(), attestations=tuple(attestations))
    return make_close_round(world.state, opened, statements)


@pytest.mark.parametrize("held", [0, 1])
def test_quorum_closes_it_with_what_has_arrived(world: World, held: int) -> None:
    command = make_command(world, [held] * 3, given_up=3)
    assert len(world.decide(command).closed_rounds[-1].accepted) == held


@pytest.mark.slow
@pytest.mark.parametrize(
    ("held", "given_up"),
    [((), 0), ((0, 0, 0), 0), ((0, 0, 0), 2), ((0, 1, 1), 3)],
    ids=["no witness", "early empty attestations", "a minority", "a liar among the quorum"],
)
def test_proposer_cannot_close_it_empty(world: World, held: Sequence[int], given_up: int) -> None:
    with pytest.raises(Rejected, match="still wait"):
        world.decide(make_command(world, held, given_up))


def test_proposer_cannot_set_the_flag_for_a_witness(world: World) -> None:
    command = make_command(world, (0, 0, 0), given_up=1)
    forged = tuple(replace(each, is_deserted=True) for each in command.witnessings)
    with pytest.raises(Rejected, match="sign"):
        world.decide(replace(command, witnessings=forged))


@pytest.mark.parametrize("is_heard", [False, True])
def test_trainer_is_dropped_after_four_misses_in_a_row_whether_or_not_it_attests(
    is_heard: bool,
) -> None:
    world = in_training(4, rounds=3, run={"total_rounds": 40})
    shirker = head(world).slots[0].trainer
    for _ in range(3):
        close_without(world, shirker, is_heard=is_heard)
    assert world.step(), "a delivered update clears its misses"
    for _ in range(4):
        assert shirker in {member.peer for member in world.state.active_members}
        close_without(world, shirker, is_heard=is_heard)
    assert shirker not in {member.peer for member in world.state.active_members}


@pytest.mark.parametrize("interrupted_ms", [0, 20_000])
def test_round_whose_witnesses_still_wait_is_due_a_deadline_after_the_last_interruption(
    world: World, interrupted_ms: int
) -> None:
    _, *others = commitments_of(world)
    attestations = tuple(holding(world, witness, others) for witness in head(world).committee)
    since_ms = world.state.head_since_ms + interrupted_ms
    statements = replace(world.statements(), attestations=attestations, interrupted_ms=since_ms)
    due_ms = since_ms + world.state.rules.max_round_ms
    assert not due_commands(world.state, statements, due_ms - 1)
    assert due_commands(world.state, statements, due_ms)


@pytest.mark.parametrize(
    ("exchange_ms", "patience_ms"), [(0, 3_600_000), (100, 10_000), (60_000, 360_000)]
)
def test_reducers_get_six_exchanges(exchange_ms: int, patience_ms: int) -> None:
    rounds = {"max_round_train_s": 7200.0, "epoch_s": 14400.0}
    world = World.start(make_config(committee={"group_size": 2}, rounds=rounds), 4)
    world.run_until(Phase.TRAIN)
    world.state = replace(world.state, sizing=replace(world.state.sizing, exchange_ms=exchange_ms))
    sealed = world.decide(close(world)).sealed
    assert sealed is not None
    assert sealed.patience_ms == patience_ms


def test_decider_closes_a_round_although_its_hung_partner_still_waits() -> None:
    world = in_training(2)
    opened = head(world)
    decider = find_decider(world.state)
    held = [(each.sender, each.message) for each in commitments_of(world) if each.sender == decider]
    attestations = []
    for witness in opened.committee:
        said = replace(world.attestation(opened, held, witness), is_deserted=witness == decider)
        attestations.append(world.sign(witness, said))
    statements = replace(world.statements(), attestations=tuple(attestations))
    state = world.decide(make_close_round(world.state, opened, statements))
    assert [member.missed_rounds for member in state.members if member.peer != decider] == [1]
