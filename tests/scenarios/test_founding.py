"""One founder signs the genesis, all others join, and no run id ever gets a second log."""

import shutil

import pytest
from lab.localnet.plan import write_run_file
from lab.virtual.machine import Machine
from lab.virtual.scenes import find_log, start_run, tiny_run
from lab.virtual.world import World

from psyche_p2p.common.errors import ConfigError
from psyche_p2p.common.events import RoundClosed, RunFound
from psyche_p2p.node.joining.invite_code import parse_invite_code
from psyche_p2p.node.storage.block_log import read_log_head
from psyche_p2p.node.storage.log_backup import locate_backup
from psyche_p2p.wire.commands import Genesis
from psyche_p2p.wire.messages import InviteCode


def list_geneses(machine: Machine) -> list[Genesis]:
    return [read_log_head(run.log).genesis for run in machine.open_home().known_runs()]


def find_printed_code(machine: Machine) -> InviteCode | None:
    lines = (line for line in reversed(machine.log) if "psyche-peer join psyche:" in line)
    return next((parse_invite_code(line.split()[-1]) for line in lines), None)


def start_on_template(world: World, name: str, *changes: str) -> Machine:
    write_run_file(tiny_run(*changes), world.folder / name)
    founder = world.add(run_file=world.folder / name)
    founder.start()
    return founder


def test_run_waits_for_three_trainers_and_then_survives_its_founder(world: World) -> None:
    founder = start_on_template(world, "run.toml", "members.init_min_members=3")
    code = world.until(lambda: find_printed_code(founder))
    second = world.join(world.add(), code)
    world.wait(30)
    assert not world.rounds
    third = world.join(world.add(), code)
    world.until_round(0)
    assert set(world.rounds[0].trainers) == {founder.id, second.id, third.id}
    founder.kill()
    world.until_training(second, third)
    world.expect_one_root()


def test_friend_loads_its_model_while_the_founder_does(world: World) -> None:
    founder = start_on_template(world, "run.toml", "members.init_min_members=2")
    friend = world.add()
    founder.device.start_s = friend.device.start_s = 120
    code = world.until(lambda: find_printed_code(founder))
    assert not list_geneses(founder)
    world.join(friend, code)
    world.until_round(0)
    assert world.now_s < 150
    assert set(world.rounds[0].trainers) == {founder.id, friend.id}


def test_run_invites_anew_when_an_awaited_trainer_vanishes(world: World) -> None:
    changes = ("members.init_min_members=3", "rounds.warmup_s=10")
    founder = start_on_template(world, "run.toml", *changes)
    code = world.until(lambda: find_printed_code(founder))
    gone = world.join(world.add(), code)
    world.wait(15)
    gone.kill()
    second = world.join(world.add(), code)
    world.wait(40)
    third = world.join(world.add(), find_printed_code(founder))
    world.until_round(0)
    assert set(world.rounds[0].trainers) == {founder.id, second.id, third.id}


def test_joiner_waits_for_a_founder_that_starts_later(world: World) -> None:
    founder, joiner = world.add(), world.add()
    world.create_run(tiny_run("members.init_min_members=2"), founder)
    world.join(joiner)
    world.wait(10)
    founder.start()
    world.until_round(0)
    assert list_geneses(joiner) == list_geneses(founder)


def test_copy_of_the_run_directory_with_the_owners_key_only_joins(world: World) -> None:
    founder, second = world.add(), world.add()
    world.create_run(tiny_run("members.init_min_members=2"), founder)
    second.start(run_file=founder.options.run_file)
    with pytest.raises(ConfigError, match="has been founded already"):
        world.until_exit(second)
    second.start(bootstrap=(founder.address,))
    world.wait(60)
    assert second.has_logged("waiting for the run's founder")
    assert not list_geneses(second)
    founder.start()
    world.until_round(0)
    assert list_geneses(second) == list_geneses(founder)


def test_second_founder_of_a_template_is_told_to_join(world: World) -> None:
    founder, second = start_on_template(world, "tiny.toml"), world.add()
    world.until_round(0)
    second.start(run_file=founder.options.run_file, bootstrap=(founder.address,))
    with pytest.raises(ConfigError, match=r"has been founded already, as \w+; join it"):
        world.until_exit(second)
    assert not list_geneses(second)


@pytest.mark.parametrize("name", ["run.toml", "tiny.toml"])
def test_same_command_resumes_before_and_after_the_genesis(world: World, name: str) -> None:
    founder = start_on_template(world, name)
    world.until(lambda: founder.seen(RunFound))
    assert not list_geneses(founder)
    for index in (0, 3):
        founder.kill()
        founder.start()
        world.until_round(index)
    assert len({event.run_id for event in founder.seen(RunFound)}) == 1


@pytest.mark.quick
def test_lone_founder_that_lost_its_home_is_refused(world: World) -> None:
    founder = start_on_template(world, "run.toml")
    world.until_round(0)
    founder.kill()
    shutil.rmtree(founder.options.home)
    founder.start()
    with pytest.raises(ConfigError, match=r"has no log of it.*delete run\.founder"):
        world.until_exit(founder)
    assert not list_geneses(founder)


def test_founder_that_lost_its_log_waits_for_the_others_and_fetches_it(world: World) -> None:
    founder, *others = start_run(world, (0, 0, 0))
    world.until_round(1)
    signed = list_geneses(founder)
    for machine in world.machines:
        machine.kill()
    locate_backup(find_log(founder)).unlink()
    find_log(founder).unlink()
    founder.start(bootstrap=(others[0].address,))
    world.wait(60)
    assert founder.has_logged("has lost its log")
    assert not list_geneses(founder)
    for machine in others:
        machine.start()
    world.until_training(founder, *others)
    assert list_geneses(founder) == signed
    world.expect_one_root()


def test_sole_voter_that_lost_its_log_does_not_fork_from_a_stale_copy(world: World) -> None:
    (founder,) = start_run(world, (0,), "rounds.epoch_s=3600")
    world.until_round(0)
    witness = world.join(world.add(None))
    world.until_round(6)
    witness.kill()
    world.until(lambda: world.last_round >= 66, within_s=300)  # the WAL has been pruned
    founder.kill()
    locate_backup(find_log(founder)).unlink()
    find_log(founder).unlink()
    witness.start()
    founder.start(bootstrap=(witness.address,))
    world.wait(30)
    assert list_geneses(founder) == list_geneses(witness)
    assert max(closed.round for closed in witness.seen(RoundClosed)) <= 6
