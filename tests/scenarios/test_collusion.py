"""Holders and judges that lie together, within the fault bound of all voters."""

from __future__ import annotations

import pytest
from lab.attacks.catalogue import Attack
from lab.virtual.machine import Machine
from lab.virtual.promises import require_final_model
from lab.virtual.scenes import lasting, start_run, start_with_attacker, tiny_run, until_rewound
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.common.errors import Rejected, RootContradicted
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.spec.param_root import bind_roots
from psyche_p2p.node.storage.home import OWNER_KEY
from tests.support.cli.terminal import Terminal, find_command, until_trained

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
    world.start_run(tiny_run(_OFTEN, lasting(4)))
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


def forge_while_away(world: World, *changes: str) -> tuple[Machine, Machine]:
    """Let one of five voters forge the full model while its other holder, the founder, is off."""
    founder, forger, *_ = start_run(world, (0, 0, 1, 1, 1), *changes)
    world.until_round(1)
    Terminal(world, founder).stop()
    founder.is_honest = False  # the world would not let it contradict the log
    forge_full_model(world, forger)
    return founder, forger


@pytest.mark.ci_cases("2")
@pytest.mark.parametrize("rounds_away", [2, 34])
def test_returning_holder_keeps_its_weights_against_a_forged_root(
    world: World, rounds_away: int
) -> None:
    """After a long absence, the forger's snapshot is a smaller download than the missed updates."""
    founder, forger = forge_while_away(world)
    world.pass_rounds(rounds_away)
    founder.start()
    world.until(
        lambda: founder.seen(events.Resynced) or (founder.process and founder.process.done())
    )
    assert not founder.seen(events.Resynced)
    result = world.until_exit(founder)
    assert isinstance(result.failure, RootContradicted)
    saved = open_checkpoint(result.newest).manifest
    assert saved is not None
    roots, moments = founder.replica.compute_roots()
    assert bind_roots([saved.param_root], moments[-1:])[0] == roots[-1]
    assert roots[-1].hex() != forger.seen(events.Applied, param_round=result.rounds)[0].roots[-1]

    other = Terminal(world, world.machines[2])
    other.enter(f"{find_command(result.failure)} {other.home} --key {world.folder / OWNER_KEY}")
    until_rewound(world, forger)
    founder.start()
    world.until_training(founder, forger)


@pytest.mark.nightly
def test_owner_continues_from_before_the_forgery_of_a_finished_run(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(world.folder)
    founder, forger = forge_while_away(world, lasting(12))
    world.until_exit(forger)
    forger.start(serves_result=True)
    founder.start()
    result = world.until_exit(founder)
    assert isinstance(result.failure, RootContradicted)
    assert not result.is_finished
    owner = Terminal(world, founder)
    owner.enter(f"{find_command(result.failure, 'run continue')} {owner.home}")
    until_trained(world, owner)


def test_own_recount_repairs_a_flipped_bit_that_only_one_holder_contradicts(world: World) -> None:
    """The second holder is uninvited, and so has no vote on the root."""
    founder, *_ = start_run(world, (0, 1, 1), "members.open=true")
    world.until_round(0)
    second = world.add()
    second.start(bootstrap=(founder.address,))
    world.until(lambda: second.seen(events.Trained))
    forge_full_model(world, second)
    world.until(lambda: second.seen(events.Diverged))
    world.pass_rounds(3)
    second.is_honest = True
    world.expect_one_root()
