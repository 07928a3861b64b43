"""Attackers within the fault bound, in long runs of up to 13 peers."""

from __future__ import annotations

import pytest
from lab.attacks.catalogue import Attack

from tests.integration.sim.test_single_attack import (
    ONE_GROUP_ATTACKS,
    play,
    require_fair,
    require_progress_as_members_leave,
)


@pytest.mark.parametrize("peers", [4, 7, 13])
@pytest.mark.parametrize("attack", ONE_GROUP_ATTACKS)
def test_attackers_gain_nothing_in_500_rounds(attack: Attack, peers: int) -> None:
    require_fair(play(peers, 500, attack))


def test_twelve_members_leave_one_by_one_until_two_are_left() -> None:
    require_progress_as_members_leave(12, 120_000)
