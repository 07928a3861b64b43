"""The cost of the default audits and their time to conviction, over many draws.

Run with `-s` for the figures in docs/benchmarks.md.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import count
from statistics import median

from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.audits import draw_audits, list_judges
from psyche_p2p.hashing import hash_bytes
from psyche_p2p.ids import BlobHash
from tests.support.coordinator.world import make_config
from tests.unit.coordinator.test_audits import audited, deliver_verdicts

TRIALS = 1000


def test_cheating_in_the_second_half_of_each_window_is_convicted_within_150_rounds() -> None:
    """The coordinator is real. Replays are modelled: each takes as long as the training did."""
    defaults = make_config()
    window = defaults.committee.audit_interval_rounds
    world = audited(share=defaults.committee.audit_fraction, window=window)
    start, cheater = replace(world.state, audits=()), world.state.members[0].peer
    states: Iterator[State] = (
        draw_audits(replace(start, seed=BlobHash(hash_bytes(b"%d" % number)))) for number in count()
    )
    until_cheat, trained, replayed, waits = window // 2 + 1, 0, 0, []
    for trial in range(TRIALS):
        for windows, state in enumerate(states, 1):
            trained += window * len(state.members)
            replayed += sum(audit.rounds for audit in state.audits)
            found = [a for a in state.audits if a.peer == cheater and a.rounds >= until_cheat]
            if found:
                waits.append(windows * window + 1 + 2 * until_cheat)  # the auditor, then the jury
                break
        if trial < 10:
            world.state = state
            assert deliver_verdicts(world, found[0], list_judges(state, found[0]))
    share = replayed / (trained + replayed)
    print(f"median {median(waits)} rounds, audits take {share:.1%} of the time")  # noqa: T201
    assert median(waits) <= 150
    assert 0.08 < share <= 0.1
