"""Holders and judges that lie together, within the fault bound of all voters."""

from __future__ import annotations

import pytest
from lab.attacks.catalogue import Attack
from lab.virtual.promises import require_final_model
from lab.virtual.scenes import lasting, start_with_attacker
from lab.virtual.world import World

from psyche_p2p.common import events

_CLOSE_POINTS = (
    "committee.audit_fraction=0.2",
    "rounds.max_round_train_s=600",
    "rounds.epoch_s=7200",
)
"""A rewind point every 8 rounds, in an epoch that only a dispute ends."""


@pytest.mark.ci_cases("restart")
@pytest.mark.parametrize("restarts", [False, True], ids=["steady", "restart"])
def test_dispute_that_outlasts_two_rewind_points_is_recounted(world: World, restarts: bool) -> None:
    founder, *_, liar = start_with_attacker(world, (0, None, None, 0), *_CLOSE_POINTS, lasting(16))
    liar.attack(Attack.FALSE_PARAMETERS)
    world.until(lambda: founder.seen(events.Applied, param_round=16))
    liar.kill()  # so that only the founder can serve the last agreed weights
    if restarts:
        world.wait(5)
        founder.kill()
        founder.start()
    require_final_model(world, world.until_exit(founder))
