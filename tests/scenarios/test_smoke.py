"""The shortest whole story: three peers, a kill and a return."""

from __future__ import annotations

from lab.virtual.world import World

from tests.scenarios.runs import start_run


def test_run_survives_a_kill_and_the_peer_returns(world: World) -> None:
    founder, victim, small = start_run(world, (0, 0, 1))
    world.until_training(founder, victim, small)
    victim.kill()
    world.pass_rounds(3)
    victim.start()
    world.until_training(founder, victim, small)
    world.expect_one_root()
