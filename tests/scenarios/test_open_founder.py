"""`start --open`: machines join by address, without a typed code."""

import shutil
from dataclasses import replace

import pytest
from lab.attacks.catalogue import Attack
from lab.virtual.machine import Machine
from lab.virtual.scenes import continue_on, lasting, order, tiny_run
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.common.errors import ConfigError, Rejected
from psyche_p2p.node.blocks.light_client import require_begun
from psyche_p2p.node.joining.invite_code import make_voucher
from psyche_p2p.node.joining.shared_invitation import derive_voucher
from psyche_p2p.node.storage.home import OWNER_KEY
from psyche_p2p.wire import encode
from psyche_p2p.wire.messages import Denial, OwnerAction, Voucher
from psyche_p2p.wire.requests import AdmissionReply
from tests.scenarios.test_knocking import knock, read_code, type_code

_CLOSED = "open admission was closed .*psyche-peer run invite"


def start_open(world: World, *changes: str) -> Machine:
    founder = world.add(admits_anyone=True)
    world.create_run(tiny_run(*changes), founder)
    founder.start()
    world.until(lambda: founder.seen(events.Invited))
    return founder


def read_voucher(world: World) -> Voucher:
    """Return what an open founder hands out."""
    return derive_voucher(world.owner, world.visit(require_begun).roster)


def until_member(world: World, founder: Machine, joiner: Machine) -> Machine:
    world.until(lambda: founder.seen(events.MemberChanged, peer=joiner.id))
    return joiner


def ban(world: World, machine: Machine) -> None:
    machine.is_honest = False
    if machine.is_running:
        machine.kill()
    order(world, OwnerAction.BAN, peer=machine.id)


def expect_refusal(world: World, joiner: Machine, reason: str) -> None:
    with pytest.raises(Rejected, match=reason):
        world.until_exit(joiner)
    assert not (joiner.options.home / "runs").exists()


def expect_revoked(world: World, voucher: Voucher) -> None:
    world.wait(5)
    thief = world.join(world.add(None), replace(world.code, voucher=voucher))
    expect_refusal(world, thief, "has been revoked")


def test_two_trainers_and_a_witness_join_by_address_and_end_with_one_root(world: World) -> None:
    founder = start_open(world, "members.init_min_members=3", lasting(10))
    first, second, witness = (knock(world, founder, tier) for tier in (0, 0, None))
    trainers = (founder, first, second)
    assert all(world.until_exit(trainer).is_finished for trainer in trainers)
    assert len({trainer.seen(events.Applied)[-1].roots for trainer in trainers}) == 1
    assert {trainer.id for trainer in trainers} == set(world.rounds[0].trainers)
    assert witness.seen(events.RoundClosed)
    assert not any(map(read_code, world.machines))
    assert founder.has_logged(
        "anyone who can reach this peer's port gets the run's data and a vote"
    )
    assert founder.has_logged("joins by address: psyche-peer start --bootstrap")


@pytest.mark.quick
def test_option_needs_the_owners_key(world: World) -> None:
    founder = start_open(world)
    other = world.join(world.add(admits_anyone=True))
    with pytest.raises(ConfigError, match="--open needs the key of the owner"):
        world.until_exit(other)
    shutil.copy(world.folder / OWNER_KEY, other.options.home)
    other.start()
    world.until_training(founder, other)


def test_ejected_peer_does_not_return_until_the_owner_restarts(world: World) -> None:
    founder = start_open(world, "members.init_min_members=4")
    *_, cheater = joiners = [world.add() for _ in range(3)]
    cheater.turn_byzantine()
    for joiner in joiners:
        joiner.start(bootstrap=(founder.address,))
    world.until_round(0)
    given = read_voucher(world)
    cheater.attack(Attack.EQUIVOCATING_TRAINER)
    with pytest.raises(Rejected):
        world.until_exit(cheater)
    world.until(lambda: founder.has_logged("stays closed until you restart"))
    expect_refusal(world, knock(world, founder), _CLOSED)
    expect_revoked(world, given)
    until_member(world, founder, world.join(world.add(None)))  # the remedy works

    founder.kill()
    founder.start()
    until_member(world, founder, knock(world, founder, None))
    assert (given.uses, read_voucher(world).uses) == (32, 29)
    denial = world.visit(require_begun).roster.find_denial(cheater.id, None, 0)
    assert denial is Denial.EJECTED


def test_ban_of_a_peer_with_another_invitation_revokes_the_shared_one(world: World) -> None:
    founder = start_open(world)
    invited = until_member(world, founder, world.join(world.add(None)))
    given = read_voucher(world)
    ban(world, invited)
    expect_refusal(world, knock(world, founder), _CLOSED)
    expect_revoked(world, given)


def test_restart_adds_no_use_and_one_without_the_option_revokes(world: World) -> None:
    founder = start_open(world)
    world.until_round(0)
    given = read_voucher(world)
    founder.kill()
    shutil.rmtree(founder.open_home().invitations)
    founder.start()
    until_member(world, founder, knock(world, founder, None))
    (record,) = (
        r for r in world.visit(require_begun).invitations if r.expires_ms == given.expires_ms
    )
    assert len(record.admitted) == 1
    assert read_voucher(world) == given
    founder.kill()
    founder.start(admits_anyone=False)
    world.pass_rounds(2)
    expect_revoked(world, given)
    stranger = knock(world, founder)
    world.until(lambda: read_code(stranger))


def test_full_disk_does_not_reopen_what_a_ban_has_closed(world: World) -> None:
    founder = start_open(world)
    ban(world, until_member(world, founder, knock(world, founder, None)))
    founder.fill_disk()
    world.until(lambda: founder.has_logged("until there is enough free disk space"))
    founder.free_disk()
    world.until_training(founder)
    stranger = knock(world, founder)
    world.until(lambda: read_code(stranger))
    world.pass_rounds(3)
    assert not stranger.seen(events.RunFound)


def test_successor_is_not_open_by_itself_and_counts_the_earlier_machines(world: World) -> None:
    founder = start_open(world)
    for _ in range(2):
        until_member(world, founder, knock(world, founder, None))
    world.pass_rounds(2)
    for machine in world.machines:
        machine.kill()
    continue_on(world, founder)
    assert not founder.options.admits_anyone
    world.until_training(founder)
    assert read_voucher(world).uses == 32 - 3


def test_join_on_the_lan_keeps_its_typed_code(world: World) -> None:
    founder = start_open(world)
    world.until_round(0)
    given = read_voucher(world)
    pushy = encode(AdmissionReply(Denial.NOT_INVITED, is_pending=True, voucher=given))
    founder.link.tamper = lambda method, data: pushy if method == "Admission" else data
    friend = world.add()
    found = world.code.run_id
    friend.start(bootstrap=(founder.address,), run=found.hex(), lan_run=found)
    world.pass_rounds(5)
    assert not friend.seen(events.RunFound)
    founder.link.tamper = None
    type_code(world, founder, str(read_code(friend)))
    world.until_training(friend)


@pytest.mark.parametrize("lie", ["revoked", "forged"])
def test_hostile_member_cannot_foist_an_invitation_on_a_joiner(world: World, lie: str) -> None:
    """The member answers first. A joiner believes it only if it is the bootstrap peer."""
    founder = start_open(world)
    hostile = until_member(world, founder, knock(world, founder, None))
    voucher = read_voucher(world)
    ban(world, world.add())
    world.pass_rounds(3)
    founder.kill()
    founder.start()
    world.until_training(founder)
    bootstrap = founder
    if lie == "forged":
        voucher = make_voucher(world.code.run_id, hostile.identity, 2**50, 32, world.rng)
        bootstrap = hostile
    reply = encode(AdmissionReply(Denial.NOT_INVITED, voucher=voucher))
    hostile.link.tamper = lambda method, data: reply if method == "Admission" else data
    founder.link.delay_s = 0.2
    until_member(world, founder, knock(world, bootstrap, None))
