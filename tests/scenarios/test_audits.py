"""Audits among honest peers that keep the history and the snapshots that replays need."""

from __future__ import annotations

import pytest
from lab.virtual.scenes import ADAMW, SHORT_EPOCHS, start_run
from lab.virtual.world import World

from psyche_p2p import events


@pytest.mark.slow
def test_every_round_can_be_replayed_from_the_first_on_and_across_epochs(world: World) -> None:
    audited = ("committee.audit_fraction=1", "committee.audit_interval_rounds=4")
    founder, _ = start_run(world, (0, 0), *ADAMW, *audited, *SHORT_EPOCHS)
    world.until(lambda: any(audit.first_round > 20 for audit in founder.seen(events.Audited)))
    audits = founder.seen(events.Audited)
    assert {audit.verdict for audit in audits} == {"pass"}
    assert {index for audit in audits for index in audit.rounds} >= set(range(20))
