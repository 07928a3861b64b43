"""A peer keeps the past rounds that audits, recounts and returning peers need."""

from dataclasses import replace

from psyche_p2p.common.ids import RoundIndex
from psyche_p2p.coordinator.state.intervals import LONGEST
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.wire import Phase
from tests.support.coordinator.world import World, make_config

CLOSED = 1000


def follow() -> RoundHistory:
    """Return a history of `CLOSED` rounds."""
    world, history = World.start(make_config(), 1), RoundHistory()
    history.on_state(world.state)
    world.run_until(Phase.TRAIN, rounds=1)
    state, closed = world.state, world.state.closed_rounds[0]
    for index in range(CLOSED):
        rounds = (replace(closed, round=RoundIndex(index)),)
        next_round = RoundIndex(index + 1)
        history.on_state(
            replace(state, closed_rounds=rounds, open_rounds=(), next_round=next_round)
        )
    return history


def test_rounds_for_audits_and_recounts_outlive_a_new_snapshot() -> None:
    history = follow()
    first = history.forget_before(RoundIndex(CLOSED))
    assert first == history.first_round == CLOSED - LONGEST.kept_rounds
    assert CLOSED - first > LONGEST.kept_rounds // 2


def test_rounds_since_an_old_snapshot_are_kept() -> None:
    history = follow()
    assert history.forget_before(RoundIndex(10)) == history.first_round == 10
