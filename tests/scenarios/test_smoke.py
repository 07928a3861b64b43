"""The shortest whole story: three peers, a kill and a return."""

import pytest
from lab.virtual.scenes import play_smoke
from lab.virtual.world import World


@pytest.mark.quick
def test_run_survives_a_kill_and_the_peer_returns(world: World) -> None:
    play_smoke(world)
