"""A deserted round closes at once, and no proposer or minority can fake or empty one."""

from collections.abc import Sequence
from dataclasses import replace

import pytest

from psyche_p2p.common.errors import Rejected
from psyche_p2p.coordinator.membership import with_members
from psyche_p2p.coordinator.mempool import Statements
from psyche_p2p.coordinator.proposal import due_commands, make_close_round
from psyche_p2p.coordinator.rounds import grace_ms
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


def pass_grace(world: World) -> None:
    world.wait(grace_ms(world.state, head(world).planned_ms) / 1000)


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
    pass_grace(world)
    with pytest.raises(Rejected, match="before the deadline"):
        world.decide(make_command(world, held, given_up))


def test_proposer_cannot_set_the_flag_for_a_witness(world: World) -> None:
    pass_grace(world)
    command = make_command(world, (0, 0, 0), given_up=1)
    forged = tuple(replace(each, is_deserted=True) for each in command.witnessings)
    with pytest.raises(Rejected, match="sign"):
        world.decide(replace(command, witnessings=forged))


@pytest.mark.parametrize(("is_halted", "missed_rounds"), [(False, 1), (True, 0)])
def test_trainer_that_attests_and_declines_misses_the_round_unless_it_was_halted(
    world: World, is_halted: bool, missed_rounds: int
) -> None:
    """So a member cannot shirk by declining all its slots."""
    opened = head(world)
    shirker, *others = commitments_of(world)
    updates = [(signed.sender, signed.message) for signed in others]
    attestations = []
    for witness in opened.committee:
        said = world.attestation(opened, updates, witness)
        said = replace(said, is_deserted=True, is_interrupted=is_halted)
        attestations.append(world.sign(witness, said))
    if is_halted:
        pass_grace(world)
    statements = replace(world.statements(), attestations=tuple(attestations))
    state = world.decide(make_close_round(world.state, opened, statements))
    assert {m.peer: m.missed_rounds for m in state.members}[shirker.sender] == missed_rounds
    assert sum(member.missed_rounds for member in state.members) == missed_rounds


@pytest.mark.parametrize(("has_waited", "rounds"), [(False, 3), (True, 2)])
def test_decliner_is_dropped_for_the_first_round_that_was_planned_after_its_miss(
    has_waited: bool, rounds: int
) -> None:
    """One that lets the others wait, instead of declining, is not excused."""
    world = in_training(4, rounds=3, run={"total_rounds": 40})
    shirker = head(world).slots[0].trainer
    for _ in range(rounds):
        assert shirker in {member.peer for member in world.state.active_members}
        if has_waited:
            pass_grace(world)
        close_without(world, shirker)
    assert shirker not in {member.peer for member in world.state.active_members}


@pytest.mark.parametrize(("sleepers", "is_measured"), [(1, True), (2, False)])
def test_round_is_not_measured_if_its_quorum_needed_a_sleeper(
    world: World, sleepers: int, is_measured: bool
) -> None:
    world.wait(1)
    world.run_until(Phase.TRAIN, rounds=4)
    opened = head(world)
    usual_ms = world.state.usual_round_ms
    updates = [(signed.sender, signed.message) for signed in commitments_of(world)]
    attestations = []
    for number, witness in enumerate(opened.committee):
        slow = replace(world.attestation(opened, updates, witness), pace_ms=50_000)
        attestations.append(world.sign(witness, replace(slow, is_interrupted=number < sleepers)))
    statements = replace(world.statements(), attestations=tuple(attestations))
    world.wait(50)
    state = world.decide(make_close_round(world.state, opened, statements))
    assert (state.usual_round_ms > usual_ms) == is_measured


def test_proposer_waits_for_the_upload_of_a_trainer_that_has_just_returned(world: World) -> None:
    opened = head(world)
    returned, *others = commitments_of(world)
    member = world.state.find_member(returned.sender)
    assert member is not None
    world.state = with_members(world.state, {member.peer: replace(member, silent_rounds=1)})
    attestations = tuple(holding(world, witness, others) for witness in opened.committee)
    uploading = replace(world.statements(), attestations=attestations)

    def is_due(statements: Statements) -> bool:
        return bool(due_commands(world.state, statements, world.clock_ms))

    assert not is_due(uploading)
    assert is_due(replace(uploading, commitments=tuple(others)))
    assert is_due(replace(uploading, gone=frozenset({returned.sender})))
    pass_grace(world)
    assert is_due(uploading), "one that withholds its update holds the round no longer than this"


@pytest.mark.parametrize("is_stragglers", [False, True])
def test_shorter_grace_cuts_off_only_the_stragglers_own_upload(is_stragglers: bool) -> None:
    world = World.start(make_config(rounds={"max_round_train_s": 7200.0, "epoch_s": 14400.0}), 4)
    world.run_until(Phase.TRAIN)
    uploading, *others = commitments_of(world)
    straggler = world.state.find_member((uploading if is_stragglers else others[0]).sender)
    assert straggler is not None
    state = with_members(world.state, {straggler.peer: replace(straggler, missed_rounds=1)})
    world.state = replace(state, usual_round_ms=600_000)
    attestations = tuple(holding(world, witness, others) for witness in head(world).committee)
    statements = replace(world.statements(), attestations=attestations)

    def is_due(age_ms: int) -> bool:
        return bool(due_commands(world.state, statements, world.state.head_since_ms + age_ms))

    assert is_due(900_000) == is_stragglers
    assert is_due(1_200_000)


def test_straggler_shortens_the_grace_and_not_the_wait_for_reducers() -> None:
    rounds = {"max_round_train_s": 7200.0, "epoch_s": 14400.0}
    world = World.start(make_config(committee={"group_size": 2}, rounds=rounds), 4)
    world.run_until(Phase.TRAIN)
    straggler, *others = world.state.members
    members = (replace(straggler, missed_rounds=1), *others)
    world.state = replace(world.state, members=members, usual_round_ms=600_000)
    assert grace_ms(world.state) == 900_000
    sealed = world.decide(close(world)).sealed
    assert sealed is not None
    assert sealed.patience_ms == 1_200_000


def test_hung_partner_that_attests_no_pace_misses_the_first_round() -> None:
    world = in_training(2)
    opened = head(world)
    decider = find_decider(world.state)
    held = [(each.sender, each.message) for each in commitments_of(world) if each.sender == decider]
    attestations = []
    for witness in opened.committee:
        said = replace(world.attestation(opened, held, witness), pace_ms=0)
        given_up = replace(said, pace_ms=10_000, is_deserted=True)
        attestations.append(world.sign(witness, given_up if witness == decider else said))
    statements = replace(world.statements(), attestations=tuple(attestations))
    world.wait(21)
    state = world.decide(make_close_round(world.state, opened, statements))
    assert state.usual_round_ms == 10_000
    assert [member.missed_rounds for member in state.members if member.peer != decider] == [1]
