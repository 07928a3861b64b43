"""A group stays together over any sequence of successors, within what each operator agreed to."""

import re
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

import pytest
from lab.virtual.machine import Machine
from lab.virtual.scenes import continue_on, lasting, order, start_run, tiny_run
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.common.errors import ConfigError, ModelError
from psyche_p2p.config import RunConfig, run_id
from psyche_p2p.config.load import with_changes
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.node.founding import found_run, is_successor
from psyche_p2p.node.joining.invite_code import parse_invite_code
from psyche_p2p.node.storage.home import OWNER_KEY
from psyche_p2p.wire.messages import OwnerAction

_OWN_SUCCESSOR = "is continuing in its own successor run"


def start_group(world: World, count: int, *changes: str) -> list[Machine]:
    """Start as in the README. Each friend types `y` once, and goes to bed."""
    founder, *friends = (world.add(assume_yes=False) for _ in range(count))
    world.create_run(tiny_run(*changes), founder)
    founder.start()
    world.until_round(0)
    for friend in friends:
        friend.operator = lambda _: "y"
        world.join(friend)
    world.until_training(*friends)
    for friend in friends:
        friend.operator = lambda _: None
    return [founder, *friends]


def continue_as_owner(world: World, machine: Machine, **wishes: Any) -> RunConfig:
    if machine.process is not None:
        machine.kill()
    config = continue_on(world, machine, key_path=world.folder / OWNER_KEY, **wishes)
    world.until_round(config.resume.round)
    return config


def expect_together(world: World, config: RunConfig, *machines: Machine) -> None:
    newest = run_id(config).hex()
    world.until(lambda: all(m.seen(events.RunFound)[-1].run_id == newest for m in machines))
    world.until_training(*machines)


def list_lines(machine: Machine, text: str) -> list[str]:
    return [line for line in machine.log if text in line]


def test_friend_that_missed_two_successors_returns_unasked(world: World) -> None:
    founder, friend = start_group(world, 2)
    friend.kill()
    continue_as_owner(world, founder)
    newest = continue_as_owner(world, founder)
    friend.start()
    expect_together(world, newest, founder, friend)


@pytest.mark.ci_cases("2")
@pytest.mark.parametrize("draw", range(3))
def test_any_sequence_of_the_owners_successors_ends_in_one_run(world: World, draw: int) -> None:
    """Two machines have the key, and may each continue a run that the other has left long ago."""
    machines = start_group(world, 3)
    rng = Random(f"{world.seed} {draw}")
    for _ in range(4):
        for machine in rng.sample(machines, 2):
            if machine.process is None:
                machine.start()
            else:
                machine.kill()
        world.wait(rng.uniform(0, 8))
        with suppress(ModelError):  # it has just moved, and names a machine that has the weights
            newest = continue_as_owner(world, rng.choice(machines[:2]))
    for machine in machines:
        if machine.process is None:
            machine.start()
    expect_together(world, newest, *machines)
    world.expect_one_root()


def test_successor_outranks_one_that_was_founded_a_day_ahead(world: World) -> None:
    (founder,) = start_run(world, [0])
    world.until_round(1)
    founder.step_clock(86_400)
    ahead = continue_as_owner(world, founder)
    founder.step_clock(-86_400)
    assert is_successor(continue_as_owner(world, founder), ahead)


@pytest.mark.nightly
def test_friend_that_serves_a_result_moves_to_its_successor(world: World) -> None:
    founder, friend = start_group(world, 2, lasting(12))
    world.until_exit(friend)
    friend.start()
    world.until(lambda: friend.has_logged("serving the result"))
    expect_together(world, continue_as_owner(world, founder), founder, friend)
    assert not friend.has_logged("of the earlier run's")


@pytest.mark.parametrize("has_terminal", [True, False])
def test_much_larger_model_asks_despite_yes_and_blocks_no_later_successor(
    world: World, has_terminal: bool
) -> None:
    founder, friend = world.add(), world.add(assume_yes=True)
    if has_terminal:
        friend.operator = lambda _: None
    first = world.start_run(tiny_run())
    world.until_round(1)
    founder.kill()
    changes = {
        "resume.run": run_id(first).hex(),
        "resume.param_root": "1" * 64,
        "model.hidden_size": 256,
        "model.num_layers": 4,
        "members.allowlist": [friend.id],
    }
    other = world.add(checkpoint=world.folder)
    large = world.create_run(with_changes(tiny_run(), changes), other)
    assert count_parameters(large.model) > 50 * count_parameters(first.model)
    other.device.start_s = 10**6  # it only has to describe the run
    other.start()
    world.until(
        lambda: friend.has_logged("what you accepted for the previous run: more parameters")
    )
    if not has_terminal:
        with pytest.raises(ConfigError, match="needs your consent"):
            world.until_exit(friend)
    other.kill()
    newest = continue_as_owner(world, founder)
    if not has_terminal:
        friend.start()
    expect_together(world, newest, founder, friend)
    assert not friend.open_home().locate_run(run_id(large)).root.exists()


def test_rounds_that_a_successor_leaves_behind_are_named_and_kept(world: World) -> None:
    founder, friend = start_run(world, (0, 0))
    world.until_round(2)
    founder.interrupt()
    world.until_exit(founder)
    world.pass_rounds(4)
    friend.interrupt()
    stopped = world.until_exit(friend)
    weights = (stopped.newest / "model.safetensors").read_bytes()
    newest = continue_as_owner(world, founder)
    friend.start()
    expect_together(world, newest, founder, friend)
    (line,) = list_lines(friend, "of the earlier run's")
    assert f"discards {stopped.rounds - newest.resume.round} of the earlier run's" in line
    assert Path(line.partition("model=")[2], "model.safetensors").read_bytes() == weights


@pytest.mark.nightly
def test_members_own_successor_is_told_once_with_a_command_that_joins_it(world: World) -> None:
    founder, maker = start_group(world, 2)
    founder.close_lid()
    maker.kill()
    own = continue_on(world, maker)
    founder.open_lid()
    world.wait(40)
    (line,) = list_lines(founder, _OWN_SUCCESSOR)
    assert f"member={maker}" in line
    founder.kill()
    founder.operator = lambda _: "y"
    founder.options = replace(founder.options, run_file=None)
    world.join(founder, parse_invite_code(re.findall(r"psyche-peer join (\S+)", line)[0]))
    expect_together(world, own, founder, maker)
    assert founder.has_logged("Join this run?")


@pytest.mark.quick
def test_banned_peers_successor_is_not_advertised(world: World) -> None:
    founder, banned = start_run(world, (0, 0))
    world.until_training(banned)
    banned.kill()
    banned.is_honest = False
    order(world, OwnerAction.BAN, peer=banned.id)
    continue_on(world, banned)
    world.wait(20)
    assert not founder.has_logged(_OWN_SUCCESSOR)


def test_continuing_anothers_run_replaces_no_run_of_ones_own(world: World) -> None:
    """The other owner's successor falsely claims to be in the line of the friend's own run."""
    founder, friend = start_group(world, 2)
    own = found_run(tiny_run(), None, friend.open_home(), world.rng, world.timeline.time_ms())
    claim = {"resume.first_run": run_id(own).hex()}
    hostile = continue_as_owner(world, founder, change=lambda run, _: with_changes(run, claim))
    friend.kill()
    friend.operator = lambda _: "y"
    expect_together(world, hostile, world.join(friend))
    friend.kill()
    assert not is_successor(continue_on(world, friend), own)
