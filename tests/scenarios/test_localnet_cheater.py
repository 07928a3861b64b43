"""Audits convict every attack that `tools/localnet --cheater` offers, in localnet's own runs."""

from dataclasses import replace

import pytest
from lab.attacks.catalogue import Attack
from lab.localnet.cheater import ATTACKS, check_conviction, require_convictable
from lab.localnet.network import RUN_FILE, LocalNetwork
from lab.localnet.plan import Plan, identity_of, make_run_config
from lab.virtual.scenes import ADAMW, tiny_run
from lab.virtual.world import World

from psyche_p2p.common.errors import Rejected

DEFAULT = Plan((0, 1, 1), witnesses=1)
SETUPS = {
    "default": (DEFAULT, ()),
    "fewest": (Plan((0,)), ()),
    "only-the-owner-judges": (Plan((0, 2, 2), witnesses=1), ()),
    "the-owner-is-no-judge": (Plan((2, 0, 1)), ()),
    "authority": (replace(DEFAULT, has_authority=True), ()),
    "distill": (DEFAULT, ("distillation.enabled=true",)),
    "adamw": (DEFAULT, ADAMW),
}
CASES = [
    pytest.param(attack, setup, id=f"{attack.value}-{setup}")
    for attack in ATTACKS
    for setup in SETUPS
    if (attack, setup) != (Attack.OTHER_TEXT, "adamw")  # localnet refuses it
]
ROUNDS = 3
"""Too few to arouse suspicion, so a conviction may depend on the audits at the run's end."""


@pytest.mark.ci_cases("other-text-default")
@pytest.mark.parametrize(("attack", "setup"), CASES)
def test_cheater_is_ejected_and_rolled_back(world: World, attack: Attack, setup: str) -> None:
    plan, changes = SETUPS[setup]
    plan = replace(plan, cheater=attack, seed=world.seed)
    config = make_run_config(tiny_run(), plan, ROUNDS, changes)
    require_convictable(plan, config)
    network = LocalNetwork(plan, config, world.folder, None)
    start_virtually(world, network, attack)
    assert network.cheater is not None
    with pytest.raises(Rejected, match="ejected"):
        world.until_exit(world.machines[network.cheater.number])
    for peer in network.honest:
        world.until_exit(world.machines[peer.number])
        peer.update()
        peer.close()
    assert list(check_conviction(network.cheater, network.honest)) == []


def start_virtually(world: World, network: LocalNetwork, attack: Attack) -> None:
    """Start a virtual machine in each of the network's state directories."""
    for peer in network.assemble():
        tier = peer.tally.tier if peer.tally.role == "trainer" else None
        machine = world.add(tier, home=peer.home)
        machine.identity = identity_of(network.plan.seed, peer.number)
        if peer.is_cheater:
            machine.turn_byzantine()
            machine.attack(attack)
    founder, *others = world.machines
    founder.start(run_file=network.folder / RUN_FILE)
    world.point_code_at(network.config, founder)
    for machine in others:
        world.join(machine, world.code)
