"""Rewinds: how far back they go, what they restore, and who can cause one."""

from dataclasses import replace
from functools import cache
from itertools import pairwise

import pytest

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import PeerId, RoundIndex
from psyche_p2p.coordinator import State, Statements, due_commands, final_attestation
from psyche_p2p.coordinator.audits import find_clean_round, list_kept_work
from psyche_p2p.coordinator.membership import with_accounts
from psyche_p2p.coordinator.rewinds import (
    MAX_REWIND_POINTS,
    apply_rewind,
    make_rewind,
    note_rewind_points,
)
from psyche_p2p.coordinator.state.intervals import LONGEST
from psyche_p2p.coordinator.state.schedule import compute_learning_rate_bits
from psyche_p2p.crypto.identity import verify
from psyche_p2p.wire import Phase
from psyche_p2p.wire.commands import PeerSignature, Rewind
from psyche_p2p.wire.messages import OwnerAction
from psyche_p2p.wire.records import RewindRound, UnconfirmedRoot
from tests.support.coordinator.audits import account_of, convict, make_verdict, record, sign_order
from tests.support.coordinator.invited import OWNER, close_rounds
from tests.support.coordinator.world import World, identity, make_config, param_roots
from tests.unit.coordinator.test_audits import CHEAT, FOUNDER, OWNED, PEERS, start
from tests.unit.coordinator.test_misconduct import double_vote, vote
from tests.unit.coordinator.test_owner import order

ROUNDS, SAMPLES = 110, 24
CONFIG = make_config(
    run={"total_rounds": ROUNDS, "owner": OWNER.peer_id},
    schedule={"kind": "linear", "warmup_rounds": 2},
)


@cache
def _train() -> tuple[World, dict[int, State]]:
    """Close 100 rounds. One trainer misses the last before the first rewind point."""
    world, states = World.start(CONFIG, 4), {}
    for count in range(101):
        world.busy = {CHEAT} if count == LONGEST.point_rounds else set()
        world.run_until(Phase.TRAIN, rounds=count)
        states[count] = world.state
    return world, states


@pytest.fixture
def world() -> World:
    return replace(_train()[0], blocks=[], past=[], dead=set(), majority_ms={})


def rewind(world: World) -> State:
    """Run until the pending rewind is in the log."""
    world.run_until(Phase.COOLDOWN)
    assert world.step()
    assert world.state.rewind_target is None
    return world.state


def list_trained(state: State) -> set[int]:
    """Return the samples that are dealt, and neither in flight nor returned."""
    slots = (slot for opened in state.open_rounds for slot in opened.slots)
    batches = (*state.returned_batches, *(slot.batch for slot in slots))
    return set(range(state.data_index)).difference(*(range(b.start, b.end) for b in batches))


def attest_lack(world: World, peers: list[PeerId]) -> Statements:
    statement = final_attestation(world.state, ())
    return Statements(attestations=tuple(world.sign(peer, statement) for peer in peers))


# The target


def with_history(world: World, peer: PeerId, first: int | None, *passes: int) -> State:
    first_round = None if first is None else RoundIndex(first)
    rounds = tuple(map(RoundIndex, passes))
    account = replace(account_of(world, peer), first_round=first_round, passed_rounds=rounds)
    return with_accounts(world.state, [account])


@pytest.mark.parametrize(
    ("first", "passes", "expected"),
    [
        (0, (50, 100), 100),
        (0, (100, 190), 136),  # 64 rounds before the failure
        (0, (100, 200, 216), 100),
        (0, (), 0),
        (170, (), 170),
        (170, (150,), 170),  # a pass of work that was a copy
        (None, (150,), None),
    ],
)
def test_a_rewind_precedes_the_last_earlier_pass_and_64_rounds_but_not_the_first_work(
    first: int | None, passes: tuple[int, ...], expected: int | None
) -> None:
    state = with_history(start(), CHEAT, first, *passes)
    assert find_clean_round(state, CHEAT, RoundIndex(200)) == expected


def test_conviction_of_a_trainer_without_work_in_the_weights_rewinds_nothing() -> None:
    world = start()
    world.state = with_history(world, CHEAT, None)
    assert convict(world, CHEAT).rewind_target is None


def test_equivocation_and_a_plain_ban_rewind_nothing() -> None:
    world = start(run=OWNED)
    world.decide(double_vote(world, CHEAT, vote(), vote(None)))
    order(world, OwnerAction.BAN, FOUNDER)
    close_rounds(world, 3)
    assert account_of(world, CHEAT).is_banned
    assert (world.state.rewind_target, world.state.rewinds, world.state.epoch) == (None, (), 0)


# Rewind points


@pytest.mark.slow
def test_a_point_gets_the_roots_of_its_round_once_they_are_agreed() -> None:
    states = _train()[1]
    assert states[32].rewind_points[-1].param_roots == ()
    points = [(point.round, point.param_roots) for point in states[100].rewind_points]
    assert points == [(index, param_roots(index)) for index in (0, 32, 64, 96)]


@pytest.mark.slow
def test_a_point_whose_roots_the_log_skipped_is_replaced() -> None:
    state = _train()[1][32]
    later = replace(state, next_round=RoundIndex(state.next_round + 1), param_round=RoundIndex(33))
    assert [point.round for point in note_rewind_points(later).rewind_points] == [
        0,
        LONGEST.point_rounds + 1,
    ]


@pytest.mark.slow
def test_points_thin_out_with_age_and_keep_the_first_and_the_last_four() -> None:
    state = replace(_train()[1][0], open_rounds=())
    for count in map(RoundIndex, range(LONGEST.point_rounds, 10_000, LONGEST.point_rounds)):
        state = note_rewind_points(
            note_rewind_points(replace(state, next_round=count, param_round=count))
        )
        rounds = [point.round for point in state.rewind_points]
        assert len(rounds) == min(MAX_REWIND_POINTS, count // LONGEST.point_rounds + 1)
        assert {0, *range(count, max(0, count - 97), -LONGEST.point_rounds)} <= set(rounds)
        assert all(count - older <= 16 * (count - newer + 32) for older, newer in pairwise(rounds))


# The rewind


@pytest.mark.slow
def test_a_conviction_restores_weights_data_budget_and_schedule(world: World) -> None:
    then = _train()[1][32]
    assert then.trained_samples < 32 * SAMPLES, "a batch was returned, and two rounds are open"
    record(world, [FOUNDER], make_verdict(CHEAT, 40))
    assert convict(world, CHEAT).rewind_target == 35
    state = rewind(world)
    assert state.rewinds == (RewindRound(RoundIndex(102), RoundIndex(32)),)
    assert (state.closed_count, state.param_round, state.param_roots) == (103, 103, param_roots(32))
    assert list_trained(state) == list_trained(then)
    assert state.trained_samples == then.trained_samples == len(list_trained(state))
    world.run_until(Phase.TRAIN)
    assert [point.round for point in world.state.rewind_points] == [0, 32, 103]
    opened = world.state.open_rounds[0]
    samples = range(then.trained_samples, then.trained_samples + SAMPLES)
    assert opened.round == 103
    assert opened.learning_rate_bits == compute_learning_rate_bits(state.rules, samples)
    world.run_until(Phase.FINISHED)
    assert world.state.trained_samples == world.state.data_index == ROUNDS * SAMPLES
    assert account_of(world, CHEAT).is_banned


@pytest.mark.slow
def test_a_conviction_in_the_last_cooldown_keeps_the_run_from_finishing() -> None:
    world = start(run={"total_rounds": 5})
    world.run_until(Phase.COOLDOWN)
    world.wait(10)
    (close,) = due_commands(world.state, world.statements(), world.clock_ms)
    convict(world, CHEAT)
    with pytest.raises(Rejected, match="rewind is due"):
        world.decide(close)
    assert rewind(world).trained_samples == 0
    world.wait(10)
    with pytest.raises(Rejected, match=r"did not sign|not on the committee"):
        world.decide(close)
    world.run_until(Phase.FINISHED)
    assert (world.state.closed_count, world.state.trained_samples) == (11, 5 * SAMPLES)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("target", "to_round", "like"), [(104, 103, 64), (90, 64, 64), (63, 32, 32)]
)
def test_a_second_rewind_never_returns_to_discarded_weights(
    world: World, target: int, to_round: int, like: int
) -> None:
    world.decide(sign_order(world, OwnerAction.REWIND, 70))
    rewind(world)
    world.run_until(Phase.TRAIN, rounds=105)
    world.decide(sign_order(world, OwnerAction.REWIND, target))
    state = rewind(world)
    assert [(past.round, past.to_round) for past in state.rewinds] == [(102, 64), (107, to_round)]
    assert state.param_roots == param_roots(like)
    assert state.trained_samples == _train()[1][like].trained_samples


def test_of_two_orders_the_earlier_round_counts(world: World) -> None:
    for index in (70, 40, 99):
        world.decide(sign_order(world, OwnerAction.REWIND, index))
    assert rewind(world).rewinds[-1].to_round == 32


def test_most_holders_that_lack_the_snapshot_try_later_points_and_then_earlier_ones(
    world: World,
) -> None:
    world.decide(sign_order(world, OwnerAction.REWIND, 70))
    rewind(world)
    for expected in (96, 64, 32, 0):
        half = attest_lack(world, [*PEERS[:2], identity(30).peer_id])
        assert due_commands(world.state, half, world.clock_ms) == ()
        (command,) = due_commands(world.state, attest_lack(world, PEERS[:3]), world.clock_ms)
        assert world.decide(command).param_roots == param_roots(expected)
        with pytest.raises(Rejected, match=r"did not sign|no rewind is due"):
            world.decide(command)
    assert due_commands(world.state, attest_lack(world, PEERS[:4]), world.clock_ms) == ()


def pass_over(world: World) -> State:
    """Have most holders lack the snapshot of the last rewind."""
    (command,) = due_commands(world.state, attest_lack(world, PEERS[:3]), world.clock_ms)
    return world.decide(command)


def test_a_shortened_rewind_ends_as_if_it_had_aimed_at_the_later_point(world: World) -> None:
    direct = replace(world, blocks=[], past=[], dead=set(), majority_ms={})
    direct.decide(sign_order(direct, OwnerAction.REWIND, 64))
    rewind(direct)
    world.decide(sign_order(world, OwnerAction.REWIND, 32))
    rewind(world)
    pass_over(world)
    for each in (world, direct):
        each.run_until(Phase.TRAIN)
    assert world.state.rewinds == (RewindRound(RoundIndex(103), RoundIndex(64)),)
    assert [point.round for point in world.state.rewind_points] == [0, 32, 64, 104]
    assert list_trained(world.state) == list_trained(direct.state)
    for peer in PEERS[:4]:
        assert account_of(world, peer).samples_since == account_of(direct, peer).samples_since


def test_a_shortened_rewind_names_the_convict_whose_work_stays(world: World) -> None:
    record(world, [FOUNDER], make_verdict(CHEAT, 40))
    convict(world, CHEAT)
    assert list_kept_work(rewind(world)) == {}
    assert list_kept_work(pass_over(world)) == {CHEAT: 32}
    world.run_until(Phase.TRAIN)
    assert list_kept_work(world.state) == {CHEAT: 32}


def test_a_later_order_does_not_bring_back_what_a_rewind_is_undoing(world: World) -> None:
    world.decide(sign_order(world, OwnerAction.REWIND, 40))
    rewind(world)
    world.decide(sign_order(world, OwnerAction.REWIND, 99))
    assert [past.to_round for past in rewind(world).rewinds] == [32]


def test_lacking_holders_cannot_bring_back_unconfirmed_weights(world: World) -> None:
    world.decide(sign_order(world, OwnerAction.REWIND, 40))
    world.run_until(Phase.COOLDOWN)
    forged = UnconfirmedRoot(place=0, param_round=RoundIndex(60), signers=(CHEAT,))
    state = replace(world.state, unconfirmed=(forged,))
    rewound = apply_rewind(state, Rewind(state.epoch), verify)
    assert (rewound.unconfirmed, [point.round for point in rewound.rewind_points]) == ((), [0, 32])


def test_only_distinct_holders_count_as_lacking(world: World) -> None:
    world.decide(sign_order(world, OwnerAction.REWIND, 70))
    state = rewind(world)
    for peers in ([FOUNDER] * 3, PEERS[:2], PEERS[2:5]):
        signed = attest_lack(world, sorted(peers)).attestations
        lacking = tuple(PeerSignature(each.sender, each.signature) for each in signed)
        with pytest.raises(Rejected, match="holders"):
            world.decide(Rewind(state.epoch, lacking))


def test_there_is_no_rewind_without_a_conviction_or_an_order(world: World) -> None:
    record(world, [FOUNDER], make_verdict(CHEAT, 99, is_failed=True))
    world.wait(1000)
    world.run_until(Phase.COOLDOWN)
    signed = attest_lack(world, sorted(PEERS[:4])).attestations
    lacking = tuple(PeerSignature(each.sender, each.signature) for each in signed)
    for command in (make_rewind(world.state, signed), Rewind(world.state.epoch, lacking)):
        with pytest.raises(Rejected, match="no rewind is due"):
            world.decide(command)


# The owner's orders


@pytest.mark.parametrize("is_banned", [False, True])
def test_the_owners_ban_with_a_round_is_a_conviction(world: World, is_banned: bool) -> None:
    record(world, [FOUNDER], make_verdict(CHEAT, 70))
    if is_banned:
        order(world, OwnerAction.BAN, CHEAT)
    assert world.decide(sign_order(world, OwnerAction.BAN, 99, CHEAT)).rewind_target == 35
    assert (account_of(world, CHEAT).is_banned, account_of(world, CHEAT).failed_round) == (True, 99)


@pytest.mark.slow
def test_an_order_between_epochs_takes_effect_after_the_next() -> None:
    world = start(run=OWNED)
    order(world, OwnerAction.PAUSE, None)
    world.run_until(Phase.PAUSED)
    closed = world.decide(sign_order(world, OwnerAction.REWIND, 1)).closed_count
    order(world, OwnerAction.RESUME, None)
    assert [(past.round, past.to_round) for past in rewind(world).rewinds] == [(closed + 2, 0)]


@pytest.mark.slow
def test_invalid_orders_about_a_round_are_rejected(world: World) -> None:
    true = sign_order(world, OwnerAction.REWIND, 99)
    for command, reason in (
        (sign_order(world, OwnerAction.REWIND, 100), "not closed"),
        (sign_order(world, OwnerAction.REWIND, 99, CHEAT), "only a rewind and a ban"),
        (sign_order(world, OwnerAction.PAUSE, 99), "only a rewind and a ban"),
        (replace(true, signature=world.sign(FOUNDER, true.order).signature), "did not sign"),
    ):
        with pytest.raises(Rejected, match=reason):
            world.decide(command)
    world.run_until(Phase.FINISHED)
    with pytest.raises(Rejected, match="finished"):
        world.decide(true)
