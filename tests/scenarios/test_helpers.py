"""Helpers among other peers: they are audited, judge what they can replay, and keep the model."""

import pytest
from lab.attacks.catalogue import Attack
from lab.virtual.promises import require_final_model
from lab.virtual.scenes import SHORT_EPOCHS, lasting, tiny_run
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.common.ids import Helper
from tests.scenarios.test_audits import expect_ejection, list_accusations
from tests.scenarios.test_full_model import has_always_had_full_root

HALF, QUARTER = Helper(50), Helper(25)


@pytest.mark.ci_cases("negated")
@pytest.mark.parametrize("attack", [Attack.NEGATED, Attack.OTHER_NEURONS], ids=lambda a: a.value)
def test_full_peer_and_helper_eject_a_cheating_helper(world: World, attack: Attack) -> None:
    founder, judge, cheater = world.add(), world.add(helper=HALF), world.add(helper=QUARTER)
    cheater.turn_byzantine()
    world.start_run(tiny_run("model.max_tier=0"))
    cheater.attack(attack)
    expect_ejection(world, cheater)
    world.expect_one_root()
    assert {command.auditor for command in list_accusations(founder)} == {founder.id, judge.id}
    assert not judge.seen(events.Audited, peer=founder.id)


def test_run_whose_only_full_peer_leaves_finishes_on_its_helpers(world: World) -> None:
    full, half, quarter = world.add(), world.add(helper=HALF), world.add(helper=QUARTER)
    narrow = world.add(1)
    world.start_run(tiny_run(*SHORT_EPOCHS, lasting(12)))
    world.until_round(3)
    full.interrupt()
    assert not world.until_exit(full).is_finished
    for helper in (half, quarter):
        require_final_model(world, world.until_exit(helper))
    assert world.until_exit(narrow).is_finished
    assert has_always_had_full_root(narrow)
    first, *_, last = half.seen(events.Evaluated, tier=0)
    assert last.loss < first.loss
    assert not half.seen(events.Audited, peer=full.id)
    assert half.seen(events.Audited, peer=narrow.id, verdict="pass")
