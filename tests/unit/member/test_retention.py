"""A peer keeps the past rounds that audits, recounts and returning peers need."""

from __future__ import annotations

from dataclasses import replace

import pytest

from psyche_p2p.coordinator.audits import count_past_rounds
from psyche_p2p.coordinator.rounds import MAX_UNSETTLED_ROUNDS
from psyche_p2p.ids import RoundIndex
from psyche_p2p.member.history import KEPT_ROUNDS, RoundHistory
from psyche_p2p.wire import Phase
from tests.support.coordinator.world import World, make_config

CLOSED = 1000


def follow(audit_fraction: float, interval: int) -> tuple[RoundHistory, int]:
    """Return a history of `CLOSED` rounds, and the number of past rounds that audits need."""
    committee = {"audit_fraction": audit_fraction, "audit_interval_rounds": interval}
    world, history = World.start(make_config(committee=committee), 1), RoundHistory()
    history.on_state(world.state)
    world.run_until(Phase.TRAIN, rounds=1)
    state, closed = world.state, world.state.closed_rounds[0]
    for index in range(CLOSED):
        rounds = (replace(closed, round=RoundIndex(index)),)
        next_round = RoundIndex(index + 1)
        history.on_state(
            replace(state, closed_rounds=rounds, open_rounds=(), next_round=next_round)
        )
    return history, count_past_rounds(state.rules)


@pytest.mark.parametrize(("audit_fraction", "interval"), [(0.0, 16), (0.1, 1), (0.1, 100)])
def test_rounds_for_audits_and_recounts_outlive_a_new_snapshot(
    audit_fraction: float, interval: int
) -> None:
    history, audited = follow(audit_fraction, interval)
    first = history.forget_before(RoundIndex(CLOSED))
    assert first == history.first_round == CLOSED - max(KEPT_ROUNDS, audited + 1)
    assert CLOSED - first > MAX_UNSETTLED_ROUNDS


def test_rounds_since_an_old_snapshot_are_kept() -> None:
    history, _ = follow(0.0, 16)
    assert history.forget_before(RoundIndex(10)) == history.first_round == 10
