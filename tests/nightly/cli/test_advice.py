"""The longer cases of `scenarios/test_advice.py`: advised commands on virtual peers."""

import json
import re
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
from lab.virtual.machine import Machine
from lab.virtual.scenes import ADAMW, find_log, lasting, tiny_run
from lab.virtual.world import World, open_world

from psyche_p2p.common import events
from psyche_p2p.common.errors import PsycheError
from psyche_p2p.common.ids import Tier
from psyche_p2p.config import load_run_config
from psyche_p2p.model.spec.memory import estimate_bytes
from psyche_p2p.node.storage.block_log import copied_log
from psyche_p2p.node.storage.home import RunFolder
from psyche_p2p.training.devices import memory
from tests.support.cli.terminal import (
    START,
    Terminal,
    add,
    create,
    find_command,
    found,
    invite,
    refuse,
    until_trained,
)
from tests.support.model.chat_model import write_chat_model


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> Iterator[World]:
    with open_world(0) as opened:
        monkeypatch.chdir(opened.folder)
        yield opened


@pytest.mark.parametrize("decides", ["false", "true"], ids=["no quorum", "no decider"])
def test_friend_goes_on_alone_and_the_owner_joins_it(world: World, decides: str) -> None:
    owner = found(world, f"committee.owner_decides={decides}")
    friend = invite(world, owner)
    owner.machine.kill()
    friend.enter(friend.read("run continue"))
    until_trained(world, friend)
    owner.machine.start()
    world.until(lambda: owner.machine.has_logged("to_join"))
    command = find_command(next(line for line in owner.machine.log if "to_join" in line))
    owner.stop()
    owner.enter(command)
    until_trained(world, owner)


def test_owner_without_a_quorum_decides_from_then_on(world: World) -> None:
    owner, _, _ = (add(world) for _ in range(3))
    world.start_run(tiny_run())
    until_trained(world, owner)
    world.partition(owner.machine)
    command = owner.read("run continue")
    (option,) = set(re.findall(r"\(add (\S+),", str(owner.machine.log)))
    owner.enter(f"{command} {option}")
    until_trained(world, owner)


def test_finished_run_goes_on_from_an_earlier_round(world: World) -> None:
    owner = found(world, lasting(3))
    owner.finish()
    owner.enter(f"{START} --serve {owner.home}")
    world.wait(5)
    command = find_command(refuse(owner, f"run rewind 1 {owner.home}"))
    command = command.replace("ROUND", "1").replace("RUN", "'my run'")
    assert "give the peer's --home" in refuse(owner, command)
    owner.enter(f"{command} {owner.home}")
    until_trained(world, owner)


@pytest.mark.parametrize("way", ["--bootstrap", "delete"])
def test_founded_directory_on_another_machine(world: World, way: str) -> None:
    owner = found(world)
    shutil.copytree("my run", "copy")
    other = add(world)
    line = f"start copy {other.home}"
    error = refuse(other, line)
    assert way in error
    if way == "--bootstrap":
        other.enter(f"{line} --bootstrap {owner.machine.address}")
        owner.enter(f"{other.read('run invite')} {owner.home}")
    else:
        owner.stop()
        keys = "|".join(re.findall(r"run\.(\w+)", error))
        path = Path("copy/run.toml")
        path.write_text(re.sub(rf"(?m)^({keys}) = .*", "", path.read_text()))
        other.enter(line)
    until_trained(world, other)


def test_ban_and_pardon(world: World) -> None:
    owner = found(world, "committee.audit_fraction=0.5")
    friend = add(world)
    friend.machine.device.gradient_error = 0.35
    friend.machine.is_honest = False
    join = f"{owner.read('join')} {friend.home}"
    friend.enter(join)
    ban = owner.read("run ban")
    status = find_command(refuse(owner, "run ban laptop"))
    assert friend.machine.id in owner.enter(f"{status} {owner.home}")
    friend.machine.kill()
    assert "give that as --home" in refuse(owner, ban)
    owner.enter(f"{ban} {owner.home}")
    world.until(lambda: owner.machine.seen(events.Rewound))
    owner.enter(f"{find_command(refuse(friend, join))} {owner.home}")
    friend.enter(join)
    until_trained(world, friend)


def test_invitations(world: World) -> None:
    owner = found(world)
    assert "give that as --home" in refuse(owner, "run invite")
    friend = add(world)
    join = f"{owner.read('join')} {friend.home}"
    listed = owner.enter(find_command(refuse(owner, f"run invite --revoke x {owner.home}")))
    owner.enter(f"run invite --revoke {re.findall('[0-9a-f]{6,}', listed)[0]} {owner.home}")
    printed = owner.enter(f"{find_command(refuse(friend, join))} {owner.home}")
    friend.enter(f"{find_command(printed)} {friend.home}")
    until_trained(world, friend)
    pause = f"run amend --pause {friend.home}"
    assert "a copy as --key" in refuse(friend, pause)
    friend.enter(f"{pause} --key {shlex.quote(str(owner.machine.open_home().owner_path))}")


@pytest.mark.parametrize(
    ("change", "options", "pattern"),
    [
        ("model.max_tier=0", "--tier 1", r"use (--tier \d)"),
    ],
)
def test_option_of_a_joiner(world: World, change: str, options: str, pattern: str) -> None:
    owner = found(world, change)
    friend = add(world)
    line = f"{owner.read('join')} {friend.home} {options}"
    (advised,) = re.findall(pattern, refuse(friend, line))
    friend.enter(f"{line} {advised}")
    until_trained(world, friend)


def test_checkpoint_that_the_run_does_not_begin_with(world: World) -> None:
    create(name="template")
    owner = add(world)
    owner.enter("run create template/run.toml --set run.seed=9 --out made")
    error = refuse(owner, f"start template --checkpoint made/checkpoint {owner.home}")
    command = find_command(error).replace("RUN_FILE", "template/run.toml")
    printed = owner.enter(command.replace("CHECKPOINT", "made/checkpoint"))
    assert load_run_config(Path("RUN/run.toml")).resume.param_root
    Path("RUN/checkpoint").rename("moved")
    start = f"{find_command(printed, 'start')} {owner.home}"
    assert "give it with --checkpoint" in refuse(owner, start)
    owner.enter(f"{start} --checkpoint moved")
    until_trained(world, owner)


def test_checkpoint_of_another_model(world: World) -> None:
    create()
    owner = add(world)
    owner.enter("run create 'my run/run.toml' --set model.num_layers=2 --out made")
    command = find_command(refuse(owner, f"{START} --checkpoint made/checkpoint {owner.home}"))
    command = command.replace("CHECKPOINT", "made/checkpoint")
    with pytest.raises(AssertionError, match="num_layers"):  # a difference has an exit code
        owner.enter(command.replace("RUN_FILE", "'my run/run.toml'"))


def test_payouts(world: World) -> None:
    owner = found(world, lasting(2), "members.vesting_epochs=0")
    owner.finish()
    statement = Path("statement.json")
    owner.enter(f"run payout --amount 5 --out {statement} {owner.home}")
    statement.write_text(json.dumps(json.loads(statement.read_text()) | {"shares": []}))
    paid = f"run payout --paid {statement} {owner.home}"
    command = find_command(refuse(owner, paid)).replace(" N", " 5")
    owner.enter(f"{command} --out {statement} {owner.home}")
    owner.enter(paid)
    (confirmation,) = find_log(owner.machine).parent.glob("*.paid")
    confirmation.write_text("damaged")
    assert "delete it, and repeat" in refuse(owner, paid)
    confirmation.unlink()
    owner.enter(paid)
    assert confirmation.exists()


def test_order_that_the_log_lacks(world: World) -> None:
    owner = found(world)
    friend = invite(world, owner)
    owner.machine.kill()
    key = shlex.quote(str(owner.machine.open_home().owner_path))
    status = find_command(refuse(friend, f"run amend --pause --key {key} {friend.home}"))
    friend.enter(find_command(friend.enter(f"{status} {friend.home}"), "run continue"))
    until_trained(world, friend)


def test_diverged_run_is_created_again(world: World) -> None:
    create(*ADAMW, lasting(20), "schedule.learning_rate=1", "checkpoint.every_rounds=1")
    owner = add(world)
    owner.enter(f"{START} {owner.home}")
    try:
        failure = world.until_exit(owner.machine).failure
    except PsycheError as error:  # it has no checkpoint yet
        failure = error
    printed = owner.enter(find_command(failure).replace("...", "'my run/run.toml' --out again"))
    owner.enter(f"{find_command(printed, 'start')} {owner.home}")
    until_trained(world, owner)


def test_joiner_of_a_private_lora_run_is_led_to_its_result(world: World) -> None:
    write_chat_model(Path("my model"))
    Path("a.txt").write_text("".join(f"Line {number}.\n" for number in range(900)))
    owner = add(world)
    friend = add(world)
    sizes = "--machines 2 --tokens 512 --batch-size 4 --sequence-length 32"
    plan = owner.enter(f"run create --from 'my model' --data a.txt --private-data {sizes} --out r")
    owner.enter(f"{find_command(plan, 'start')} {owner.home}")
    line = f"{owner.read('join')} {friend.home}"
    for option, value in (("--base", "'my model'"), ("--data-dir", "r/tokens")):
        assert option in refuse(friend, line)
        line += f" {option} {value}"
    friend.enter(line)
    friend.enter(find_command(friend.finish(), "checkpoint merge"))
    owner.enter(f"{find_command(owner.finish(), 'run continue')} --quantization nf4")
    until_trained(world, owner)


def move_as_advised(error: str) -> None:
    (command,) = re.findall(r": (mv [^;]*)", error)
    subprocess.run(shlex.split(command), check=True)


def fork(world: World) -> tuple[Terminal, Terminal, Terminal]:
    """Return an owner that trains on from a backup, and two friends with the log that it lost.

    The first friend is off, and the second one waits behind a partition.
    """
    owner = found(world, "committee.owner_decides=true")
    friend = invite(world, owner)
    home = owner.machine.options.home
    shutil.copytree(home, "backup")
    other = invite(world, owner)
    for terminal in (owner, friend, other):
        terminal.machine.is_honest = False  # or the world would report the fork
    owner.machine.kill()
    friend.machine.kill()
    shutil.rmtree(home)
    Path("backup").rename(home)
    world.partition(other.machine)
    owner.machine.start()
    world.wait(40)
    return owner, friend, other


def test_two_logs(world: World) -> None:
    owner, friend, other = fork(world)
    world.partition()
    error = refuse(friend, f"join {friend.home}")
    assert "stop every peer that has the other log" in error
    other.stop()
    move_as_advised(error)
    friend.enter(f"{find_command(owner.enter(f'run invite {owner.home}'))} {friend.home}")
    until_trained(world, friend)


def test_trusted_block_of_another_log(world: World) -> None:
    owner, friend, _ = fork(world)
    with copied_log(find_log(friend.machine)) as log:
        height = log.height
    with copied_log(find_log(owner.machine)) as log:
        block_hash = log.find_hash(height)
    assert block_hash is not None
    way_in = f"--bootstrap {owner.machine.address} --run {friend.machine.options.run}"
    line = f"start {way_in} --trusted-block {height}:{block_hash.hex()} {friend.home}"
    world.partition(owner.machine)
    error = refuse(friend, line)
    assert "conflicts with the trusted block" in error
    world.partition()
    move_as_advised(error)
    friend.enter(line)
    until_trained(world, friend)


def test_witness_cannot_found(world: World) -> None:
    create()
    owner = add(world)
    witness = add(world)
    command = find_command(refuse(witness, f"witness --run-file 'my run/run.toml' {witness.home}"))
    owner.enter(f"{START} {owner.home}")
    until_trained(world, owner)
    advertised = [owner.machine.seen(events.Invited)[-1].invitation]
    with patch.object(Machine, "find_on_lan", return_value=advertised):
        witness.enter(f"{command} {witness.home}")
    owner.enter(f"{witness.read('run invite')} {owner.home}")
    world.until(lambda: owner.machine.seen(events.MemberChanged, peer=witness.machine.id))
    assert witness.machine.seen(events.Started, role="witness")


def test_machine_on_the_lan_whose_knock_no_owner_hears(world: World) -> None:
    owner = found(world)
    friend = invite(world, owner)
    world.pass_rounds(4)  # the friend gets its vote, so that the run goes on without the owner
    joiner = add(world)
    owner.stop()
    advertised = [friend.machine.seen(events.Invited)[-1].invitation]
    with patch.object(Machine, "find_on_lan", return_value=advertised):
        refusal = refuse(joiner, f"join {joiner.home}")
    assert "the owner's peer is not responding" in refusal
    command = find_command(refusal)
    printed = owner.enter(f"{command} {owner.home} --bootstrap {friend.machine.address}")
    joiner.enter(f"{find_command(printed)} {joiner.home}")
    until_trained(world, joiner)


def test_disk_limit_below_the_least(world: World) -> None:
    owner = found(world)
    friend = add(world)
    join = f"{owner.read('join')} {friend.home}"
    advice = re.search(r"pass (--max-disk \S+) or more", refuse(friend, f"{join} --max-disk 0.1"))
    assert advice is not None
    friend.enter(f"{join} {advice[1]}")
    until_trained(world, friend)


@pytest.mark.parametrize("way", ["free some space", "--home"])
def test_code_is_still_good_after_a_full_disk(world: World, way: str) -> None:
    join = found(world).read("join")
    friend = add(world)
    with patch("shutil.disk_usage", return_value=shutil.disk_usage(".")._replace(free=1000)):
        assert way in refuse(friend, f"{join} {friend.home}")
    if way == "--home":
        friend = add(world)
    friend.enter(f"{join} {friend.home}")
    until_trained(world, friend)


def test_pause(world: World) -> None:
    owner = found(world)
    owner.enter(f"run amend --pause {owner.home}")
    owner.enter(f"{owner.read('run amend --resume')} {owner.home}")
    until_trained(world, owner)


def test_tier_that_fits_the_memory(world: World) -> None:
    owner = found(world)
    friend = add(world)
    join = f"{owner.read('join')} {friend.home}"
    config = tiny_run()
    plan = memory.plan_for(config, Tier(1), torch.device("cpu"))
    needed = estimate_bytes(config, Tier(1), 1, plan, recomputes=True)
    # With more memory, the peer would become a helper without asking.
    with patch.object(memory, "available_bytes", return_value=needed - 1):
        (option,) = re.findall(r"use (--tier \d) instead", refuse(friend, join))
        friend.enter(f"{join} {option}")
        until_trained(world, friend)


def test_network_with_two_runs(world: World) -> None:
    owner = found(world)
    create('run.name="second"', name="second")
    second = add(world)
    second.enter(f"start second {second.home}")
    until_trained(world, second)
    friend = add(world)
    line = f"start --bootstrap {owner.machine.address} {friend.home}"
    (wanted,) = re.findall(r"nano \((\w+),.*with --run ID", refuse(friend, line))
    owner.enter(f"run invite {friend.machine.id} {owner.home}")
    friend.enter(f"{line} --run {wanted}")
    until_trained(world, friend)


def test_inspection_of_a_home(world: World) -> None:
    owner = found(world, lasting(2))
    owner.finish()
    audit = "inspect audit --round 9"
    assert "with --home" in refuse(owner, audit)
    assert "another --round" in refuse(owner, f"{audit} {owner.home}")
    owner.enter(f"{audit} {owner.home} --round 1")
    store = RunFolder(find_log(owner.machine).parent).store
    blob = f"inspect blob {min(store.glob('blobs/*/*')).name}"
    assert "with --home" in refuse(owner, blob)
    owner.enter(f"{blob} {owner.home}")
