"""Holders and judges that lie together, within the fault bound of all voters."""

from __future__ import annotations

import pytest
from lab.attacks.catalogue import Attack
from lab.virtual.machine import Machine
from lab.virtual.promises import require_final_model
from lab.virtual.scenes import lasting, start_run, start_with_attacker, tiny_run, until_rewound
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.common.errors import Rejected
from psyche_p2p.node.storage.home import OWNER_KEY
from tests.support.cli.terminal import Terminal

_CLOSE_POINTS = (
    "committee.audit_fraction=0.2",
    "rounds.max_round_train_s=600",
    "rounds.epoch_s=7200",
)
"""A rewind point every 8 rounds, in an epoch that only a dispute ends."""
_OFTEN = "committee.audit_fraction=0.5"
_TAMPERED = "model.layers.0.mlp.down_proj.weight"


def forge_full_model(world: World, *holders: Machine) -> None:
    """Have these machines change one weight that only tier 0 has, too little for any audit."""
    rounds = world.last_round + 2

    def tamper(machine: Machine, event: events.Event) -> None:
        if machine in holders and isinstance(event, events.Applied) and event.param_round == rounds:
            machine.replica.weights[_TAMPERED][0, -1] += 0.001

    for holder in holders:
        holder.is_honest = False
    world.listeners.append(tamper)
    world.until(lambda: all(m.seen(events.Applied, param_round=rounds) for m in holders))
    world.listeners.remove(tamper)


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


def test_two_of_three_holders_among_seven_voters_forge_no_root(world: World) -> None:
    founder, first, second, *_ = start_run(world, (0, 0, 0, 1, 1, 1, 1), lasting(5))
    world.until_round(0)
    forge_full_model(world, first, second)
    require_final_model(world, world.until_exit(founder))
    assert founder.has_logged("disagree on the weights; recomputing")


def test_one_colluder_among_three_judges_cannot_veto_a_conviction(world: World) -> None:
    _, _, cheater, colluder, *_ = (world.add(tier) for tier in (0, 0, 0, 0, 2, 2, 2))
    for machine, attack in ((cheater, Attack.NEGATED), (colluder, Attack.FALSE_PASS)):
        machine.turn_byzantine()
        machine.attack(attack)
    world.start_run(tiny_run(_OFTEN, lasting(3)))
    with pytest.raises(Rejected, match="ejected"):
        world.until_exit(cheater)


def test_holder_that_cannot_convict_an_uninvited_cheater_stays_and_tells_the_owner(
    world: World,
) -> None:
    founder, holder, _ = start_run(world, (0, 0, 1), _OFTEN, "members.open=true")
    world.until_round(0)
    cheater = world.add()
    cheater.turn_byzantine()
    cheater.start(bootstrap=(holder.address,))
    world.until_training(cheater)
    owner = Terminal(world, founder)
    owner.stop()
    cheater.attack(Attack.NEGATED)
    world.until(lambda: holder.seen(events.Accused, peer=cheater.id))
    world.until_training(holder)

    holder.interrupt()
    assert f"Failed an audit  {cheater}: a replay of round" in Terminal(world, holder).finish()
    (card,) = holder.options.home.glob("runs/*/model/README.md")
    assert f"**Warning:** {cheater} failed an audit" in card.read_text()

    holder.start()
    founder.start()
    ban = owner.read("run ban")
    assert founder.has_logged("is accused of cheating")
    cheater.kill()
    owner.enter(f"{ban} {owner.home} --key {world.folder / OWNER_KEY}")
    until_rewound(world, founder, holder)
