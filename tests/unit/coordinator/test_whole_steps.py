"""Rounds of whole steps: who trains how many, and where a round must end."""

from __future__ import annotations

from dataclasses import replace
from itertools import accumulate
from typing import Any

import pytest

from psyche_p2p.common.errors import ConfigError
from psyche_p2p.config.load import with_changes
from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.assignment import open_rounds
from psyche_p2p.coordinator.state.budget import settle_samples
from psyche_p2p.coordinator.whole_steps import is_longest
from psyche_p2p.wire.records import OpenRound
from tests.support.coordinator.world import identity, make_config
from tests.unit.coordinator.test_scripts import CONFIG, start

_WHOLE_STEPS = {
    "optimizer.name": "average",
    "optimizer.bits": 2,
    "optimizer.overlap": True,
    "rounds.global_batch_size": 1,
    "members.init_min_members": 1,
}


def begin(speeds: tuple[int, ...], growth: int, changes: dict[str, Any] | None = None) -> State:
    """Open the first rounds of a run of 160 steps."""
    state = start(speeds, config=with_changes(CONFIG, _WHOLE_STEPS | (changes or {}))).state
    sizing = replace(state.sizing, growth=growth)
    return open_rounds(replace(state, sizing=sizing, open_rounds=(), data_index=0))


def list_shares(opened: OpenRound, machines: int) -> tuple[int, ...]:
    sizes = {slot.trainer: slot.batch.size for slot in opened.slots}
    return tuple(sizes.get(identity(number + 1).peer_id, 0) for number in range(machines))


@pytest.mark.parametrize(
    ("speeds", "growth", "shares"),
    [
        ((1000, 950), 1, (1, 1)),
        ((1000, 1000), 4, (4, 4)),
        ((1000, 500), 1, (2, 1)),
        ((1000, 200), 1, (5, 1)),
        ((1000, 30), 1, (1, 0)),
        ((900, 1000, 1000), 2, (0, 2, 2)),
    ],
)
def test_two_fastest_take_the_fewest_steps_that_use_both(
    speeds: tuple[int, ...], growth: int, shares: tuple[int, ...]
) -> None:
    assert list_shares(begin(speeds, growth).open_rounds[0], len(speeds)) == shares


def test_host_may_ask_for_more_machines() -> None:
    state = begin((1000,) * 3, 1, {"members.init_min_members": 3})
    assert list_shares(state.open_rounds[0], 3) == (1, 1, 1)


@pytest.mark.parametrize(("growth", "size"), [(4, 8), (10, 10)])
def test_fifteen_rounds_are_left(growth: int, size: int) -> None:
    state = begin((1000, 1000), growth)
    assert state.open_rounds[0].samples == size
    assert is_longest(state, state.open_rounds[0]) == (size == 160 // 15)


def test_equal_machines_keep_their_seats_and_sync_steps_end_a_round_of_four_bits() -> None:
    state = begin((1000,) * 3, 4, {"script.sync_steps": [50, 75]})
    rounds = []
    while state.open_rounds:
        rounds.append(state.open_rounds[0])
        state = settle_samples(state, rounds[-1], range(len(rounds[-1].slots)))
        state = open_rounds(replace(state, open_rounds=state.open_rounds[1:]))
    ends = zip(accumulate(opened.samples for opened in rounds), rounds, strict=True)
    assert [end for end, opened in ends if opened.bits == 4] == [50, 75, 100, 150, 160]
    assert len({slot.trainer for opened in rounds for slot in opened.slots}) == 2


def test_built_in_run_is_refused() -> None:
    with pytest.raises(ConfigError, match="cannot be audited"):
        with_changes(make_config(), {"optimizer.name": "average"})
