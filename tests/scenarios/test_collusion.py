"""Holders and judges that lie together, within the fault bound of all voters."""

import asyncio
from typing import Any

import pytest
from lab.attacks.byzantine_peer import ByzantineDriver
from lab.attacks.catalogue import Attack
from lab.virtual.collusions import CLOSE_MOMENTS, PLOTS, forge_weights, play_collusion
from lab.virtual.machine import Machine
from lab.virtual.promises import require_final_model
from lab.virtual.scenes import (
    SHORT_EPOCHS,
    lasting,
    order,
    start_run,
    start_with_attacker,
    tiny_run,
    until_rewound,
)
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.common.errors import Rejected, RootContradicted
from psyche_p2p.config import load_run_config
from psyche_p2p.member.effects import AuditAtOnce, Effect
from psyche_p2p.member.inputs import AuditEnded
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.spec.param_root import bind_roots
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.node.options import RUN_FILE
from psyche_p2p.node.storage.home import OWNER_KEY
from psyche_p2p.wire import Verdict
from psyche_p2p.wire.messages import OwnerAction
from tests.support.cli.terminal import Terminal, find_command, until_trained
from tests.support.node.withholding import withhold_updates

_OFTEN = "committee.audit_fraction=0.5"


def forge_full_model(world: World, *holders: Machine) -> None:
    world.until(forge_weights(world, *holders))


@pytest.mark.ci_cases("restart")
@pytest.mark.parametrize("restarts", [False, True], ids=["steady", "restart"])
def test_dispute_that_outlasts_two_rewind_points_is_recounted(world: World, restarts: bool) -> None:
    founder, *_, liar = start_with_attacker(world, (0, None, None, 0), *CLOSE_MOMENTS, lasting(16))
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
    assert founder.has_logged("recomputing the weights")


def test_one_colluder_among_three_judges_cannot_veto_a_conviction(world: World) -> None:
    _, _, cheater, colluder, *_ = (world.add(tier) for tier in (0, 0, 0, 0, 2, 2, 2))
    for machine, attack in ((cheater, Attack.NEGATED), (colluder, Attack.FALSE_PASS)):
        machine.turn_byzantine()
        machine.attack(attack)
    world.start_run(tiny_run(_OFTEN, lasting(4)))
    with pytest.raises(Rejected, match="ejected"):
        world.until_exit(cheater)


def test_a_colluders_instant_pass_does_not_end_a_last_audit(world: World) -> None:
    """The run is too short for routine audits, and the colluder passes without a replay."""
    founder, *_, colluder, cheater = (world.add() for _ in range(7))
    cheater.turn_byzantine()
    cheater.attack(Attack.OTHER_TEXT)

    class Colluder(ByzantineDriver):
        def _perform(self, effect: Effect) -> None:
            if not isinstance(effect, AuditAtOnce):
                super()._perform(effect)
                return
            index = effect.last_rounds[-1] if effect.work is None else effect.work.round
            passed = AuditEnded(Verdict(effect.peer, index, UNIVERSAL), effect)
            asyncio.get_running_loop().call_soon(self._dispatch, passed)

    colluder.turn_byzantine()
    colluder.driver_type = Colluder
    world.start_run(tiny_run("rounds.global_batch_size=14", lasting(4)))
    world.until(lambda: founder.seen(events.PhaseEntered, phase="COOLDOWN"))
    assert not any(machine.seen(events.Audited) for machine in world.machines)
    with pytest.raises(Rejected, match="ejected"):
        world.until_exit(cheater)


def forge_while_away(world: World, *changes: str) -> tuple[Machine, Machine]:
    """Let the founder's only friend log unconfirmed, forged weights while the founder is off."""
    founder, forger = start_run(world, (0, 0), *changes)
    world.until_round(1)
    Terminal(world, founder).stop()
    world.may_log_forgery = True
    forge_full_model(world, forger)
    return founder, forger


def pass_forged_rounds(world: World, forger: Machine, count: int) -> None:
    """Pass time until the forger has closed so many more rounds, which no honest peer sees."""
    goal = len(forger.seen(events.RoundClosed)) + count
    world.until(lambda: len(forger.seen(events.RoundClosed)) >= goal)


def until_contradicted(world: World, holder: Machine) -> Any:
    """Pass time until a holder stops for a forged root, without a download; return its result."""
    world.until(lambda: holder.seen(events.Resynced) or (holder.process and holder.process.done()))
    assert not holder.seen(events.Resynced)
    result = world.until_exit(holder)
    assert isinstance(result.failure, RootContradicted)
    return result


def test_returning_holder_waits_for_withheld_updates_instead_of_downloading_a_forgery(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    founder, forger = forge_while_away(world)
    for machine in world.machines:
        machine.device.tokens_per_s /= 4  # so that the wait takes fewer rounds
    pass_forged_rounds(world, forger, 2)
    with monkeypatch.context() as patch:
        withhold_updates(patch, founder)
        founder.start()
        world.until(lambda: founder.seen(events.Resynced) or founder.has_logged("it has missed"))
    until_contradicted(world, founder)


@pytest.mark.nightly
def test_returning_holder_downloads_the_weights_once_no_peer_must_keep_the_updates(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    founder, _ = start_run(world, (0, 0), *CLOSE_MOMENTS)
    world.until_round(1)
    Terminal(world, founder).stop()
    world.pass_rounds(3)
    with monkeypatch.context() as patch:
        withhold_updates(patch, founder)
        founder.start()
        world.until(lambda: founder.seen(events.Resynced))
    assert world.last_round >= 32
    world.until_training(founder)


def test_rollback_to_forged_weights_does_not_hide_them_from_a_returning_holder(
    world: World,
) -> None:
    founder, forger = forge_while_away(world, *CLOSE_MOMENTS)
    world.until(lambda: forger.seen(events.RoundClosed, round=9))
    world.point_code_at(load_run_config(world.folder / RUN_FILE), forger)
    order(world, OwnerAction.REWIND, round=9)
    assert until_rewound(world, forger).to_round == 8
    founder.start()
    until_contradicted(world, founder)


@pytest.mark.ci_cases("returning keys")
@pytest.mark.parametrize("plot", PLOTS)
def test_random_collusion_keeps_the_promises(world: World, plot: str) -> None:
    play_collusion(world, plot)


@pytest.mark.ci_cases("2")
@pytest.mark.parametrize("rounds_away", [2, 34])
def test_returning_holder_keeps_its_weights_against_a_forged_root(
    world: World, rounds_away: int
) -> None:
    """After a long absence, the forger's snapshot is a smaller download than the missed updates."""
    founder, forger = forge_while_away(world)
    pass_forged_rounds(world, forger, rounds_away)
    founder.start()
    result = until_contradicted(world, founder)
    saved = open_checkpoint(result.newest).manifest
    assert saved is not None
    roots, moments = founder.replica.compute_roots()
    assert bind_roots([saved.param_root], moments[-1:])[0] == roots[-1]
    assert roots[-1].hex() != forger.seen(events.Applied, param_round=result.rounds)[0].roots[-1]

    other = Terminal(world, forger)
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


def test_peer_keeps_weights_that_it_has_reproduced_against_a_confirmed_root(world: World) -> None:
    """Three forgers of four are far more than the run tolerates."""
    founder, *forgers = start_run(world, (0, 0, 0, 0))
    world.until_round(0)
    world.may_log_forgery = True
    forge_full_model(world, *forgers)
    result = until_contradicted(world, founder)
    assert "computed the same other weights twice" in str(result.failure)
    founder.start()
    until_contradicted(world, founder)


def test_own_recount_repairs_a_flipped_bit_that_only_one_holder_contradicts(world: World) -> None:
    start_run(world, (0, 1, 1), *SHORT_EPOCHS)
    world.until_round(0)
    second = world.join(world.add())
    world.until(lambda: second.seen(events.Trained))
    forge_full_model(world, second)
    world.until(lambda: second.seen(events.Diverged))
    world.pass_rounds(3)
    second.is_honest = True
    world.expect_one_root()
