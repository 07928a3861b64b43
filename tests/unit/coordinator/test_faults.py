"""Departures do not lower the fault bound, and only signers that vouch confirm a root."""

import ast
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

import psyche_p2p
from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import ParamRoot, PeerId, RoundIndex
from psyche_p2p.coordinator import UNHELD, Signed, recount_statement
from psyche_p2p.coordinator.audits import count_needed_passes, is_convicting, needs_owner
from psyche_p2p.coordinator.final_roots import find_vouching_deadline_ms, make_close_epoch
from psyche_p2p.coordinator.membership import ban, invite
from psyche_p2p.coordinator.proposal import due_times_ms, make_close_round
from psyche_p2p.coordinator.state.faults import can_vouch, count_faulty
from psyche_p2p.wire import Phase
from psyche_p2p.wire.messages import OwnerAction
from psyche_p2p.wire.records import UnconfirmedRoot
from tests.support.coordinator.audits import make_verdict, sign_order
from tests.support.coordinator.closing import head
from tests.support.coordinator.invited import OWNER, close_rounds, make_admit, withdraw
from tests.support.coordinator.world import World, identity, make_config, make_join, param_roots

FALSE_ROOT = ParamRoot(b"\xff" * 32)
FOUNDER = 1


def start(*tiers: int, leaving: tuple[int, ...] = (), **sections: dict[str, object]) -> World:
    """Close a round with members 1, 2, ... at these tiers, and then let some of them leave."""
    joins = {index: make_join(tier=tier) for index, tier in enumerate(tiers, start=1)}
    world = World.start(make_config(**sections), joins)
    world.run_until(Phase.TRAIN, rounds=1)
    for index in leaving:
        withdraw(world, identity(index))
    return world


def peers(*indices: int) -> frozenset[PeerId]:
    return frozenset(identity(index).peer_id for index in indices)


def close_with_roots(
    world: World, signers: frozenset[PeerId], roots: tuple[ParamRoot, ...]
) -> None:
    """Close a round in which these members attest other roots than the true ones."""

    def resign(signed: Signed) -> Signed:
        if signed.sender not in signers:
            return signed
        return world.sign(signed.sender, replace(signed.message, param_roots=roots))

    honest = world.statements()
    statements = replace(honest, attestations=tuple(map(resign, honest.attestations)))
    world.wait(60)
    world.decide(make_close_round(world.state, head(world), statements))


def forge(world: World, *forgers: int) -> None:
    true = param_roots(world.state.closed_count)
    close_with_roots(world, peers(*forgers), (*true[:-1], FALSE_ROOT))


# The bound


@pytest.mark.parametrize(("leaving", "faulty"), [((), 2), ((7,), 2), ((6, 7), 2), ((5, 6, 7), 1)])
def test_f_falls_only_to_stay_a_minority(leaving: tuple[int, ...], faulty: int) -> None:
    state = start(*[0] * 7, leaving=leaving).state
    assert count_faulty(state) == faulty
    assert not can_vouch(state, peers(2, 3))
    assert can_vouch(state, peers(2, 3, 4))
    assert can_vouch(state, peers(FOUNDER))


def test_only_a_new_key_that_joins_raises_the_bound() -> None:
    world = start(*[0] * 6, leaving=(6,))
    returning = identity(6)
    world.wait(1)
    world.decide(make_admit(world, returning, None))
    world.state = invite(ban(world.state, returning.peer_id), returning.peer_id)
    newcomer = identity(7)
    world.state = invite(world.state, newcomer.peer_id)
    assert set(world.state.invitees) == peers(*range(1, 7))
    assert count_faulty(world.state) == 1
    world.decide(make_admit(world, newcomer, None))
    assert count_faulty(world.state) == 2


def test_invitee_counts_once_it_has_joined() -> None:
    world = start(0)
    friend = identity(2)
    world.state = invite(world.state, friend.peer_id)
    assert set(world.state.invitees) == peers(FOUNDER)
    world.decide(make_admit(world, friend, None))
    assert set(world.state.invitees) == peers(FOUNDER, 2)


def test_successor_keeps_the_bound_of_its_predecessor() -> None:
    state = start(0, 0, 0, resume={"invitees": 7}).state
    assert not can_vouch(state, peers(2, 3))


# Convictions


@pytest.mark.parametrize("leaving", [(7,), (6, 7), (5, 6, 7), (1, 5, 6, 7)])
def test_two_of_seven_invitees_convict_nobody_whoever_has_left(leaving: tuple[int, ...]) -> None:
    state = start(*[0] * 7, leaving=leaving).state
    accused = make_verdict(identity(4).peer_id, 0, is_failed=True)
    assert not is_convicting(state, accused, peers(2, 3))


def test_two_colluders_of_six_prove_no_trainer() -> None:
    state = start(*[0] * 7, leaving=(7,)).state
    work = make_verdict(identity(4).peer_id, 0)
    assert count_needed_passes(state, work.peer, work) == 3


def test_owner_is_needed_where_the_judges_are_too_few_to_vouch() -> None:
    state = start(*[0] * 10, leaving=(1, 6, 7, 8, 9, 10)).state
    assert needs_owner(state, make_verdict(identity(2).peer_id, 0, is_failed=True))


# Roots


@pytest.mark.parametrize(
    ("tiers", "leaving", "forgers"),
    [
        ((0, 0, 0, 1, 1, 1, 1), (7,), (2, 3)),
        ((0, 0, 0, 1, 1, 1, 1), (FOUNDER,), (2, 3)),
        ((0, 0, 1, 1), (FOUNDER,), (2,)),
        ((0,) * 8, (4, 5, 6, 7, 8), (2, 3)),
    ],
    ids=["two of six", "two without the founder", "the only other holder", "two of three"],
)
def test_forgers_log_no_root_after_departures(
    tiers: tuple[int, ...], leaving: tuple[int, ...], forgers: tuple[int, ...]
) -> None:
    world = start(*tiers, leaving=leaving)
    forge(world, *forgers)
    assert world.state.param_root != FALSE_ROOT
    assert not world.state.unconfirmed


def test_sole_holder_logs_its_root_unconfirmed() -> None:
    world = start(1, 0, 1, 1)
    forge(world, 2)
    assert world.state.param_root == FALSE_ROOT
    assert world.state.unconfirmed == (UnconfirmedRoot(2, RoundIndex(1), tuple(peers(2))),)


def test_root_behind_an_erased_one_is_unconfirmed() -> None:
    world = start(2, 0, 2, 2)
    close_with_roots(world, peers(2), (param_roots(1)[0], UNHELD, FALSE_ROOT))
    assert world.state.param_root == FALSE_ROOT
    assert [root.place for root in world.state.unconfirmed] == [2]


def test_old_root_is_not_confirmed_for_a_new_round() -> None:
    world = start(0, 0, leaving=(FOUNDER,))
    close_with_roots(world, peers(2), world.state.param_roots)
    assert world.state.unconfirmed


def test_weights_stay_unconfirmed_until_a_rewind_goes_before_them() -> None:
    world = start(0, 0, leaving=(FOUNDER,), run={"owner": OWNER.peer_id})
    close_rounds(world, 1)
    unconfirmed = world.state.unconfirmed
    assert [root.place for root in unconfirmed] == [0]

    world.dead.clear()
    world.decide(make_admit(world, identity(FOUNDER), None))
    close_rounds(world, 4)
    assert world.state.unconfirmed == unconfirmed

    withdraw(world, identity(FOUNDER))
    world.decide(sign_order(world, OwnerAction.REWIND, 0))
    world.run_until(Phase.WAITING_FOR_MEMBERS)
    assert not world.state.unconfirmed


def test_few_of_many_invitees_settle_roots_without_waiting_for_all() -> None:
    world = start(*[0] * 5, leaving=(FOUNDER,), resume={"invitees": 40})
    world.dead.add(identity(5).peer_id)
    close_rounds(world, 2)
    assert world.state.param_round == 2
    assert world.state.unconfirmed


def test_recount_waits_for_signers_that_vouch_but_not_for_ever() -> None:
    world = start(*[0] * 5, resume={"invitees": 40}, run={"total_rounds": 2})
    world.run_until(Phase.COOLDOWN)
    world.wait(5)
    statement = recount_statement(world.state, param_roots(2))
    recounts = [world.sign(peer, statement) for peer in sorted(peers(2, 3, 4))]
    assert make_close_epoch(world.state, (), recounts) is None

    deadline_ms = find_vouching_deadline_ms(world.state)
    assert deadline_ms in due_times_ms(world.state)
    overdue = replace(world.state, time_ms=deadline_ms)
    assert make_close_epoch(overdue, (), recounts[:2]) is None
    command = make_close_epoch(overdue, (), recounts)
    assert command is not None
    with pytest.raises(Rejected, match="may all be faulty"):
        world.decide(command)
    world.clock_ms = deadline_ms
    assert world.decide(command).unconfirmed


def test_recount_that_vouches_wins_a_tie() -> None:
    world = start(*[0] * 7, leaving=(5, 6, 7), run={"total_rounds": 2})
    world.run_until(Phase.COOLDOWN)
    true = param_roots(world.state.closed_count)
    recounts = [
        world.sign(peer, recount_statement(world.state, roots))
        for signers, roots in ((peers(FOUNDER, 4), true), (peers(2, 3), (FALSE_ROOT,) * 3))
        for peer in signers
    ]
    overdue = replace(world.state, time_ms=find_vouching_deadline_ms(world.state))
    command = make_close_epoch(overdue, (), recounts)
    assert command is not None
    assert command.param_roots == true


# The specification's table

PACKAGE = Path(psyche_p2p.__file__).parent
BOUNDS = ("max_faulty", "count_attackers", "count_faulty", "count_faulty_seats")
CALLERS = {
    "consensus": ("application.weak_quorum",),
    "anchors": ("anchors.count_needed",),
    "reserved seats": ("committee.select_committee",),
    "round timing": (
        "assignment._bound_faulty_trainers",
        "tally.check_close_round",
    ),
    "snapshot offers": ("parameters.fetch", "parameters.has_honest_offer", "parameters.poll"),
    "passes": (
        "audits.count_needed_passes",
        "audits.count_colluders",
        "last_audits._draw_auditors",
    ),
    "limits on passes": ("audits.", "audits.count_needed_passes", "audits.count_colluders"),
    "colluders": ("audits.count_colluders",),
    "vouching": ("faults.can_vouch",),
    "the limit on vouching": ("faults.can_vouch",),
    "group size": ("groups._split", "groups.list_excused"),
    "convictions": ("audits._count_needed_judges", "audits._count_honest_judges"),
    "closing time": ("audits.compute_closing_ms", "audits.compute_working_ms"),
    "speed cap": ("shares.find_speed_cap", "shares.__init__"),
    "believed sums": ("sums._may_hide_false_sum",),
    "slow downlinks": ("connection.judge",),
    "roots": ("roots._outnumber_faulty",),
    "recounts": ("final_roots._find_recount_fault",),
    "strikes": ("settlement._require_decided",),
}
"""The functions that implement each rule of the table. A bare module stands for its constants."""
ESTIMATES = (
    "capacity.estimate_round_bytes",
    "disk.estimate_archive_bytes",
    "speedup.apply_speed_cap",
    "speedup.count_last_replays",
    "usage._estimate_catch_up_bytes",
)
"""These predict a run that has no state yet, and are no rules."""


def list_calls() -> Iterator[tuple[str, str]]:
    """Yield each bound that the package calls, with the function or module that does."""
    for path in PACKAGE.rglob("*.py"):
        text = path.read_text()
        if not any(bound in text for bound in BOUNDS):
            continue
        module = ast.parse(text)
        callers = {
            node: function.name
            for function in ast.walk(module)
            if isinstance(function, (ast.FunctionDef, ast.AsyncFunctionDef))
            for node in ast.walk(function)
        }
        for node in ast.walk(module):
            if isinstance(node, ast.Call):
                name = ast.unparse(node.func).rpartition(".")[2]
                if name in BOUNDS and callers.get(node) not in BOUNDS:
                    yield name, f"{path.stem}.{callers.get(node, '')}"


def test_table_names_the_bound_that_each_rule_calls() -> None:
    text = (PACKAGE.parent / "docs" / "reference" / "protocol.md").read_text()
    specified = {("max_faulty", caller) for caller in ESTIMATES}
    for bound in BOUNDS:
        (row,) = (line for line in text.splitlines() if line.startswith(f"| `{bound}` |"))
        for rule in row.split("|")[3].strip().split(", "):
            specified.update((bound, caller) for caller in CALLERS[rule])
    assert set(list_calls()) == specified
