"""Rollbacks in the log: which rounds are taken back, when, and what is said of the others."""

from __future__ import annotations

from dataclasses import replace

import pytest

from psyche_p2p import events
from psyche_p2p.coordinator import Mempool, apply, audits, committee_at
from psyche_p2p.coordinator.misconduct import make_ejection
from psyche_p2p.coordinator.rollbacks import (
    STEP_ROUNDS,
    find_audited_round,
    find_next_step,
    make_confirmations,
    mark_audited,
    order_rollback,
)
from psyche_p2p.coordinator.state.require import require_account
from psyche_p2p.errors import Rejected
from psyche_p2p.ids import BlockHash, PeerId, RoundIndex, View
from psyche_p2p.member.history import RoundHistory, list_reverted
from psyche_p2p.node.reporting import report_step
from psyche_p2p.wire import Phase, Vote, VoteStep
from psyche_p2p.wire.commands import ConfirmRollback, PeerSignature
from psyche_p2p.wire.messages import OwnerAction
from tests.support.coordinator.world import World, identity, make_config
from tests.unit.coordinator.test_audits import audited, convict
from tests.unit.coordinator.test_owner import OWNER, order

FIRST, SECOND = identity(1).peer_id, identity(2).peer_id


class Run:
    """A run whose blocks reach a history that is pruned as early as it allows."""

    def __init__(
        self, rounds: int, total_rounds: int = 100, rollback_rounds: int = 256, witnesses: int = 0
    ) -> None:
        config = make_config(
            run={"owner": OWNER.peer_id, "total_rounds": total_rounds},
            members=dict.fromkeys(("min_members", "init_min_members"), witnesses or 1),
            committee={
                "audit_fraction": 0.0,
                "rollback_rounds": rollback_rounds,
                "witness_nodes": witnesses,
            },
        )
        self.world = World.start(config, 3 * witnesses or 5)
        self.history, self._followed = RoundHistory(), self.world.state
        self.history.on_state(self._followed)
        self.events: list[events.Event] = []
        self.reverted: list[tuple[PeerId, int]] = []
        self.world.run_until(Phase.TRAIN, rounds=rounds)

    def ban(self, peer: PeerId) -> None:
        order(self.world, OwnerAction.BAN_AND_ROLL_BACK, peer)
        self.world.dead.add(peer)

    def play(self, rounds: int, phase: Phase = Phase.TRAIN) -> None:
        self.world.run_until(phase, rounds=self.world.state.closed_count + rounds)
        for block in self.world.blocks[self._followed.height :]:
            before, self._followed = self._followed, apply(self._followed, block)
            self.history.on_state(self._followed)
            self.events += report_step(before, self._followed, block)
            if closed := self.history.round(before.closed_count):
                self.reverted += [(old.trainer, old.closed.round) for old in list_reverted(closed)]
            self.history.forget_before(self._followed.closed_count)

    def list_steps(self) -> list[tuple[int, int, int, int]]:
        steps = (event for event in self.events if isinstance(event, events.RolledBack))
        return [(step.first_round, step.end_round, step.missing, step.left) for step in steps]


def test_rounds_since_the_last_clean_audit_are_taken_back_newest_first() -> None:
    run = Run(rounds=14)
    world = run.world
    assert find_audited_round(world.state) == 0
    state = order_rollback(mark_audited(world.state, FIRST, 3), [FIRST])
    assert (state.rollbacks[0].first_round, state.rollbacks[0].end_round) == (3, 14)
    run.ban(FIRST)
    run.play(3)
    assert events.RollbackOrdered(FIRST, 0, 14) in run.events
    assert run.list_steps() == [(14 - STEP_ROUNDS, 14, 0, 6), (0, 6, 0, 0)]
    assert sorted(run.reverted) == [(FIRST, index) for index in range(14)]
    run.ban(FIRST)
    assert not world.state.rollbacks, "no update is taken back twice"


def test_sampled_committee_confirms_a_step_whatever_the_seed_of_its_block() -> None:
    run = Run(rounds=4, witnesses=4)
    run.ban(FIRST)
    run.play(4)
    assert {(FIRST, index) for index in range(4)} <= set(run.reverted)


def test_a_plain_ban_takes_nothing_back_until_the_owner_asks() -> None:
    world = Run(rounds=2).world
    assert not order(world, OwnerAction.BAN, FIRST).rollbacks
    assert order(world, OwnerAction.BAN_AND_ROLL_BACK, FIRST).rollbacks


def test_double_vote_bans_and_takes_nothing_back_until_the_owner_asks() -> None:
    world = Run(rounds=2).world
    votes = (
        Vote(world.state.height, View(0), VoteStep.PREVOTE, BlockHash(bytes([fill]) * 32))
        for fill in (1, 2)
    )
    ejection = make_ejection(*(world.sign(FIRST, vote) for vote in votes))
    assert ejection is not None
    world.decide(ejection)
    assert [account.peer for account in world.state.accounts if account.is_banned] == [FIRST]
    assert not world.state.rollbacks
    assert order(world, OwnerAction.BAN_AND_ROLL_BACK, FIRST).rollbacks


def test_second_conviction_bans_and_takes_the_work_back() -> None:
    state = Run(rounds=2).world.state
    failed = replace(require_account(state, FIRST), failed_round=RoundIndex(0))
    state = audits.convict(replace(state, accounts=state.accounts.updated({FIRST: failed})), FIRST)
    assert [account.peer for account in state.accounts if account.is_banned] == [FIRST]
    assert [(entry.first_round, entry.end_round) for entry in state.rollbacks] == [(0, 2)]


def test_first_conviction_also_voids_the_rest_of_the_window() -> None:
    world = audited(window=4)
    convict(world, FIRST)
    spans = [(entry.first_round, entry.end_round) for entry in world.state.rollbacks]
    assert spans == [(0, 5), (5, 8)]
    world.run_until(Phase.TRAIN, rounds=10)
    account = world.state.find_account(FIRST)
    assert account is not None
    assert (world.state.rollbacks, account.unaudited_round) == ((), 8)


def test_a_clean_audit_does_not_cover_an_open_one() -> None:
    world = audited()
    account = mark_audited(world.state, FIRST, 2).find_account(FIRST)
    assert account is not None
    assert account.unaudited_round == 0


def test_updates_that_no_peer_holds_stay_and_the_log_says_so() -> None:
    run = Run(rounds=6)
    run.world.evicted = {0, 1, 4}
    run.ban(FIRST)
    run.play(4)
    assert run.list_steps() == [(0, 6, 3, 0)]
    assert run.reverted == [(FIRST, 2), (FIRST, 3), (FIRST, 5)]
    state = run.world.state
    for member in state.members:
        state = mark_audited(state, member.peer, state.closed_count)
    assert find_audited_round(state) == state.unreverted_round == 0
    run.history.on_state(state)
    run.history.on_state(replace(state, param_round=state.closed_count))
    agreed = run.history.agreement(state.closed_count)
    assert agreed is not None
    assert agreed.audited_round == 0, "a checkpoint does not call convicted work audited"


def test_second_conviction_during_a_rollback_waits_its_turn() -> None:
    run = Run(rounds=12)
    run.ban(FIRST)
    run.play(1)
    assert run.world.state.rollbacks
    run.ban(SECOND)
    run.play(4)
    assert not run.world.state.rollbacks
    expected = [(FIRST, index) for index in range(12)] + [(SECOND, index) for index in range(13)]
    assert sorted(run.reverted) == sorted(expected)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("reach", "steps"), [(4, [(6, 10, 0, 0), (0, 6, 6, 0)]), (0, [(0, 10, 10, 0)])]
)
def test_rounds_out_of_reach_stay(reach: int, steps: list[tuple[int, ...]]) -> None:
    run = Run(rounds=10, rollback_rounds=reach)
    run.ban(FIRST)
    run.play(2)
    assert run.list_steps() == steps
    assert run.history.first_round == 12 - reach, "and their updates are released"


def test_rollback_that_no_quorum_confirms_expires(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(World, "_rollback_steps", lambda _: ())
    run = Run(rounds=3, total_rounds=4, rollback_rounds=5)
    run.ban(FIRST)
    run.play(0, Phase.FINISHED)
    assert run.list_steps() == [(0, 3, 3, 0)]


def test_run_whose_budget_is_spent_finishes_its_rollback_without_training_on() -> None:
    run = Run(rounds=1, total_rounds=3)
    run.play(0, Phase.COOLDOWN)
    tokens = run.world.state.trained_tokens
    run.ban(FIRST)
    run.play(0, Phase.FINISHED)
    state = run.world.state
    assert run.reverted == [(FIRST, index) for index in range(3)]
    assert (state.trained_tokens, state.closed_rounds[-1].learning_rate_bits) == (tokens, 0)


def test_forged_and_repeated_confirmations_are_rejected() -> None:
    run = Run(rounds=10)
    run.ban(FIRST)
    world = run.world
    (command,) = make_confirmations(world.state, world.statements().rollback_steps)
    step, signatures = command.step, command.signatures
    outsider = PeerSignature(FIRST, world.sign(FIRST, step).signature)
    for forged, reason in (
        (replace(command, signatures=signatures[1:]), "needs a quorum"),
        (replace(command, signatures=(signatures[0],) * 3), "witnesses"),
        (ConfirmRollback(step, tuple(sorted((outsider, *signatures[1:]), key=str))), "a quorum"),
        (replace(command, step=replace(step, held=step.held[1:])), "did not sign"),
        (replace(command, step=replace(step, peer=SECOND)), "not the next step"),
        (replace(command, step=replace(step, held=step.held * 2)), "not the next step"),
    ):
        with pytest.raises(Rejected, match=reason):
            world.decide(forged)
    world.decide(command)
    assert not make_confirmations(world.state, world.statements().rollback_steps), "one a round"
    run.play(1)
    with pytest.raises(Rejected, match="not the next step"):
        world.decide(command)


def test_mempool_keeps_a_voters_fullest_statement() -> None:
    run = Run(rounds=2)
    run.ban(FIRST)
    world, mempool = run.world, Mempool(run.world.state)
    empty = find_next_step(world.state)
    assert empty is not None
    full = replace(empty, held=(RoundIndex(0), RoundIndex(1)))
    assert not mempool.take(world.envelope(FIRST, full))
    for peer in committee_at(world.state)[:3]:
        assert not mempool.has_urgent
        taken = [mempool.take(world.envelope(peer, step)) for step in (empty, full, empty)]
        assert taken == [True, True, False]
    assert mempool.has_urgent
