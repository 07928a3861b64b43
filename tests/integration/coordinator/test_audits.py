"""The cost of the default audits and their time to conviction, over many draws.

Run with `-s` for the figures in docs/benchmarks.md.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import count
from statistics import median

import pytest

from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.audits import draw_audits, list_judges, select_replays
from psyche_p2p.hashing import hash_bytes
from psyche_p2p.ids import BlobHash, RoundIndex
from tests.support.coordinator.world import make_config
from tests.unit.coordinator.test_audits import audited, deliver_verdicts

TRIALS = 1000


@pytest.mark.parametrize(("first_false", "most_rounds"), [(0, 20), (8, 40)])
def test_cheater_is_convicted_within_a_few_intervals(first_false: int, most_rounds: int) -> None:
    """The coordinator is real. Replays are modelled: each takes as long as the training did."""
    defaults = make_config().committee
    length = defaults.audit_interval_rounds
    world = audited(share=defaults.audit_fraction, interval=length)
    start, cheater = replace(world.state, audits=()), world.state.members[0].peer
    states: Iterator[State] = (
        draw_audits(replace(start, seed=BlobHash(hash_bytes(b"%d" % number)))) for number in count()
    )
    worked, trained, replayed, waits = list(map(RoundIndex, range(length))), 0, 0, []
    for trial in range(TRIALS):
        for intervals, state in enumerate(states, 1):
            trained += length * len(state.members)
            replayed += sum(audit.replays for audit in state.audits)
            own = (audit for audit in state.audits if audit.peer == cheater)
            if found := [a for a in own if max(select_replays(a, worked)) >= first_false]:
                waits.append(intervals * length + 3)  # the draw, the auditor, then the jury
                break
        if trial < 10:
            world.state = state
            assert deliver_verdicts(world, found[0], list_judges(state, found[0]))
    share = replayed / (trained + replayed)
    print(f"median {median(waits)} rounds, audits take {share:.1%} of the time")  # noqa: T201
    assert median(waits) <= most_rounds
    assert 0.045 < share <= 0.05
