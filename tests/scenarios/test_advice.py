"""The command that a peer advises works when it is typed as printed, in that very state.

No home is the default one, and every path needs quoting.
"""

import re
from pathlib import Path

import pytest
from lab.virtual.scenes import ROUND_TOKENS, find_log, lasting
from lab.virtual.world import World

from psyche_p2p.common.errors import StorageError
from tests.support.cli.terminal import (
    START,
    add,
    create,
    find_command,
    found,
    refuse,
    until_trained,
)


@pytest.fixture(autouse=True)
def _enter_folder(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(world.folder)


@pytest.mark.quick
def test_knock(world: World) -> None:
    owner = found(world)
    friend = add(world)
    friend.enter(f"{owner.read('start --bootstrap')} {friend.home}")
    code = friend.read("run invite").split()[-1]
    owner.enter(owner.read("run invite").replace("CODE", code))
    until_trained(world, friend)


def test_lost_votes(world: World) -> None:
    owner = found(world)
    owner.machine.kill()
    find_log(owner.machine).with_name("wal").unlink()
    owner.machine.start()
    warned = owner.read("run continue")
    world.until(lambda: owner.machine.has_logged("run stalled"))
    assert owner.read("run continue") == warned
    owner.enter(warned)
    until_trained(world, owner)


def test_closing_lines_lead_from_ctrl_c_to_a_longer_run_and_its_successor(world: World) -> None:
    owner = found(world, lasting(5))
    owner.machine.interrupt()
    amend = find_command(owner.finish(), "run amend")
    assert "start the run's peer and repeat this" in refuse(owner, amend)
    owner.enter(f"{START} {owner.home}")
    until_trained(world, owner)
    owner.enter(amend)
    done = owner.finish()
    assert "Done after 10 " in done
    owner.enter(f"{find_command(done, 'generate')} --max-new-tokens 1")
    owner.enter(find_command(done, "run continue"))
    until_trained(world, owner)
    owner.machine.interrupt()
    owner.enter(find_command(owner.finish(), "start"))
    assert "Done after 20 " in owner.finish()
    assert len(owner.machine.open_home().known_runs()) == 2


def test_successor_that_is_not_started_keeps_its_home_and_its_unshared_data(world: World) -> None:
    Path("my data").mkdir()
    Path("my data/a.bin").write_bytes(b"a\0b\0c\0" * 9000)
    create(lasting(2), 'data.provider="tokens"', 'data.files=["*.bin"]', name="template")
    owner = add(world)
    data = "--data-dir 'my data'"
    owner.enter(
        f"run create template/run.toml {data} --set data.serve_to_peers=true --out 'my run'"
    )
    owner.enter(f"{START} {data} {owner.home}")
    owner.finish()
    owner.enter(find_command(owner.enter(f"run continue --no-start {owner.home}")))
    until_trained(world, owner)


def test_finished_run_is_lengthened_and_not_the_homes_last_one(world: World) -> None:
    owner = found(world, lasting(2))
    owner.finish()
    create(lasting(1), 'run.name="later"', name="later")
    owner.enter(f"start later {owner.home}")
    owner.finish()
    error = refuse(owner, f"run amend 'my run' --tokens {3 * ROUND_TOKENS} {owner.home}")
    owner.enter(find_command(error))
    assert "Done after 3 " in owner.finish()


def test_failed_export_is_repeated_at_a_terminal(world: World) -> None:
    owner = found(world, lasting(2))
    owner.machine.operator = lambda _: None
    Path("my run/model").mkdir()
    with pytest.raises(StorageError, match="move it away"):
        owner.finish()
    Path("my run/model").rename("away")
    (option,) = re.findall("repeat the same command with (.*)", owner.screen.getvalue())
    owner.enter(f"{START} {owner.home} {option}")
    assert "Done after 2 " in owner.finish()
    assert Path("my run/model/model.safetensors").exists()
