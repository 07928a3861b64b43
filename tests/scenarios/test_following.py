"""A machine follows an owner from run to run, within what its operator has agreed to once."""

from __future__ import annotations

from dataclasses import replace
from typing import Any
from unittest.mock import patch

import pytest
from lab.virtual.machine import Machine
from lab.virtual.scenes import ADAMW, continue_on, lasting, order, start_run, tiny_run
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.common.version import PROTOCOL_VERSION
from psyche_p2p.config import run_id
from psyche_p2p.coordinator import Roster, rules_of
from psyche_p2p.coordinator.state.invitations import make_ticket
from psyche_p2p.node.blocks.orders import revoke_invitation
from psyche_p2p.node.joining.invite_code import open_voucher
from psyche_p2p.node.options import Limits
from psyche_p2p.node.permission.following import read_following, unfollow
from psyche_p2p.node.storage.home import OWNER_KEY
from psyche_p2p.node.storage.issued import Issued, IssuedInvitation
from psyche_p2p.wire.messages import Amendment, Denial, InviteCode, OwnerAction

_SHORT = (lasting(4), "members.init_min_members=2")


def follow(world: World, code: InviteCode | None = None, **options: Any) -> Machine:
    """Start a follower whose operator agrees once, and then has no terminal."""
    return world.join(world.add(follows=True, **options), code or world.invite(is_standing=True))


def found_next(world: World, founder: Machine, *changes: str) -> str:
    if founder.process is not None:
        founder.kill()
    config = world.create_run(tiny_run(*changes), founder)
    founder.start()
    return run_id(config).hex()


def list_runs(machine: Machine) -> list[str]:
    return list(dict.fromkeys(event.run_id for event in machine.seen(events.RunFound)))


def test_follower_trains_in_three_runs_and_refuses_a_fourth_beyond_its_limits(world: World) -> None:
    founder = world.add()
    runs = [found_next(world, founder, *_SHORT)]
    follower = follow(world, limits=Limits(memory_bytes=10**9))
    for count in (1, 2, 3):
        assert world.until_exit(founder).is_finished
        assert all(follower.id in closed.trainers for closed in world.rounds.values())
        world.until(lambda count=count: len(follower.results) == count)  # type: ignore[misc]
        world.wait(100)
        if count < 3:
            runs.append(found_next(world, founder, *_SHORT, f"run.seed={count}"))
    large = found_next(world, founder, "model.hidden_size=2048", "model.intermediate_size=4096")
    founder.device.start_s = 10**6  # it only has to describe the run
    world.until(lambda: follower.has_logged("skipping this run"))
    assert follower.has_logged("what you accepted for this owner's later runs: more memory")
    assert follower.has_logged("memory=1,")
    assert not (follower.options.home / "runs" / large[:16]).exists()
    founder.device.start_s = 3
    runs.append(found_next(world, founder))
    world.until_training(founder, follower)
    assert list_runs(follower) == runs
    stores = [path.parent.name for path in follower.options.home.glob("runs/*/store")]
    assert sorted(stores) == sorted(run[:16] for run in (runs[0], runs[-1]))
    assert all(result.newest.exists() for result in follower.results)


def test_run_joined_unasked_is_held_to_the_followers_limit_of_memory(world: World) -> None:
    founder = world.add()
    found_next(world, founder, *_SHORT)
    follower = follow(world, limits=Limits(memory_bytes=10**9))
    world.until(lambda: follower.results)
    with patch("psyche_p2p.training.state.limit_host_memory") as limit:
        found_next(world, founder)
        world.until(lambda: limit.call_count == 2)
    founders, followers = sorted(call.args[1] for call in limit.call_args_list)
    assert 0 == founders < followers < 10**9


def test_follower_with_a_terminal_is_asked_again_about_a_new_host(world: World) -> None:
    (founder,), questions = start_run(world, [0], lasting(8)), list[str]()
    follower = world.add(follows=True, assume_yes=False)

    def answer(question: str) -> str:
        questions.append(question)
        return "y" if len(questions) == 1 else "n"

    follower.operator = answer
    world.join(follower, world.invite(is_standing=True))
    world.until(lambda: follower.results)
    assert "follows:  this owner into later runs" in questions[0]
    remote = ("provider=http", 'mirrors=["https://example.org"]', f'manifest="{"a" * 64}"')
    founder.device.start_s = 10**6
    found_next(world, founder, *(f"data.{key}" for key in (*remote, "size_bytes=1000")))
    world.until(lambda: follower.has_logged("you declined the run"))
    world.wait(200)
    assert len(questions) == 2
    assert (
        "exceeds:  what you accepted for this owner's later runs: contact example.org"
        in questions[1]
    )


def test_follower_leaves_a_run_for_the_owners_newer_one_and_never_returns(world: World) -> None:
    (founder,) = start_run(world, [0])
    other, follower = world.join(world.add()), follow(world)
    world.until_training(founder, other, follower)
    founder.interrupt()
    world.until_exit(founder)
    found_next(world, founder, lasting(12))
    world.until(lambda: follower.results)
    world.wait(120)
    assert other.is_running, "the first run is still announced"
    assert follower.seen(events.RunFound)[-1].run_id == list_runs(follower)[1]


@pytest.mark.nightly
def test_follower_comes_back_by_itself_to_the_owners_successor(world: World) -> None:
    founder, laptop = start_run(world, (0, 0))
    fourth, follower = world.join(world.add()), follow(world)
    world.until_training(founder, laptop, fourth, follower)
    for machine in (founder, laptop, fourth):
        machine.kill()
    follower.close_lid()
    continue_on(world, laptop, key_path=world.folder / OWNER_KEY)
    world.until_training(laptop)
    follower.open_lid()
    back_s = world.now_s
    world.until_training(laptop, follower)
    assert world.now_s - back_s < 45
    world.expect_one_root()


@pytest.mark.nightly
def test_follower_leaves_when_its_hours_are_over(world: World) -> None:
    (founder,) = start_run(world, [0], lasting(8))
    follower = follow(world, limits=Limits(hours=60 / 3600))
    world.until(lambda: follower.results)
    found_next(world, founder)
    world.until_training(follower)
    world.until(lambda: founder.seen(events.MemberChanged, peer=follower.id, what="withdrew"), 60)
    world.until(lambda: follower.has_logged("skipping this run"))
    assert follower.has_logged("more than 0.0166667 hours")


@pytest.mark.parametrize("how", ["revoked", "banned"])
def test_standing_invitation_that_is_void_in_one_run_is_void_in_the_next(
    world: World, how: str
) -> None:
    (founder,) = start_run(world, [0])
    code = world.invite(is_standing=True)
    assert code.voucher is not None
    signed, _ = open_voucher(code.run_id, code.voucher)
    Issued(founder.open_home()).add(IssuedInvitation(signed, "as `run invite` does"))
    follower = follow(world, code)
    world.until_training(follower)
    follower.is_honest = False
    if how == "banned":
        order(world, OwnerAction.BAN, peer=follower.id)
    else:
        world.visit(lambda it: revoke_invitation(it, world.owner, signed, world.timeline, 60))
    world.wait(2)
    later = found_next(world, founder)
    world.until(lambda: follower.has_logged("has been revoked"))
    assert later not in list_runs(follower)


@pytest.mark.quick
def test_standing_invitation_holds_for_no_other_owner_and_expires(world: World) -> None:
    config, guest = world.create_run(tiny_run(), world.add()), world.add()
    voucher, rules = world.invite(is_standing=True).voucher, rules_of(config)
    assert voucher is not None
    ticket = make_ticket(*open_voucher(rules.run_id, voucher), guest.id)
    others = replace(rules, owner=world.add().id, allowlist=frozenset({world.owner.peer_id}))
    assert Roster(rules).find_denial(guest.id, ticket, 0) is None
    assert Roster(rules).find_denial(guest.id, ticket, voucher.expires_ms) is Denial.EXPIRED
    assert Roster(others).find_denial(guest.id, ticket, 0) is Denial.OTHER_RUN


@pytest.mark.nightly
def test_unfollowing_ends_a_waiting_peer(world: World) -> None:
    start_run(world, [0], lasting(8))
    follower = follow(world)
    world.until(lambda: follower.results)
    assert read_following(follower.open_home())
    unfollow(follower.open_home())
    assert world.until_exit(follower) is None


@pytest.mark.nightly
def test_follower_says_once_that_a_run_needs_newer_software(world: World) -> None:
    start_run(world, [0], lasting(4))
    follower = follow(world)
    world.until(lambda: follower.results)
    advertised = [f"psyche:{PROTOCOL_VERSION + 1}:unreadable"]
    with patch.object(follower, "find_on_lan", return_value=advertised):
        world.wait(300)
    assert sum("update psyche-p2p on this machine" in line for line in follower.log) == 1


def test_follower_keeps_a_diverged_runs_best_model_and_joins_the_next(world: World) -> None:
    (founder,) = start_run(world, [0], *ADAMW, "checkpoint.every_rounds=3")
    follower = follow(world)
    world.until(lambda: len(follower.seen(events.CheckpointWritten)) > 1)
    order(world, OwnerAction.AMEND, amendment=Amendment(learning_rate=3.0))
    (result,) = world.until(lambda: follower.results)
    assert result.failure is not None
    later = found_next(world, founder)
    world.until(lambda: later in list_runs(follower))
