"""The archive that a small run keeps by default, and the `verify` command that a peer prints."""

import shutil
from pathlib import Path
from unittest.mock import patch

import click
import pytest
from lab.virtual.scenes import ROUND_TOKENS, lasting, tiny_run
from lab.virtual.world import World

from psyche_p2p.node.permission.disk import estimate_archive_bytes
from psyche_p2p.node.storage.capacity import estimate_update_bytes
from tests.support.cli.terminal import (
    START,
    Terminal,
    add,
    create,
    find_command,
    found,
    invite,
    until_trained,
)

_ARCHIVE = Path("my run/archive")
_NONE = "none on this machine; to keep one of your next run, add --archive DIR"


@pytest.fixture(autouse=True)
def _enter_folder(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(world.folder)


def verify_as_printed(terminal: Terminal, summary: str) -> str:
    """Run a summary's command, which must succeed, and return that command."""
    assert "Verify it" in summary
    command = find_command(summary, "verify")
    terminal.enter(command)
    return command


def count_rounds_in_a_gigabyte() -> int:
    """Return the rounds of the longest tiny run that keeps an archive by default."""
    round_bytes = 2 * estimate_update_bytes(tiny_run())  # a peer expects two trainers
    return 10**9 // round_bytes - 1


def test_founder_keeps_an_archive_and_its_friend_does_not(world: World) -> None:
    owner = found(world, lasting(8))
    assert owner.machine.has_logged("can reveal the training data (--no-archive turns it off)")
    friend = invite(world, owner)
    command = verify_as_printed(owner, owner.finish())
    assert command == "psyche-peer verify 'my run/model' --archive 'my run/archive'"
    assert _NONE in friend.finish()
    assert not list(Path("my run/model").glob("*/")), "what is uploaded holds no archive"
    with pytest.raises(click.UsageError, match="RUN/archive"):
        owner.enter("verify 'my run/model'")


def test_owner_fetches_the_rounds_that_a_friend_has_finished_alone(world: World) -> None:
    owner = found(world, lasting(30))
    friend = invite(world, owner)
    world.pass_rounds(2)
    owner.stop()
    assert "Done after" in friend.finish()
    friend.machine.start(serves_result=True)
    owner.enter(f"{START} {owner.home}")
    summary = owner.finish()
    assert "Done after" in summary
    verify_as_printed(owner, summary)


@pytest.mark.parametrize("option", ["", "--archive elsewhere"])
def test_successors_extend_the_archive_and_name_the_data_of_each(world: World, option: str) -> None:
    for name in ("first", "second"):
        lines = (f"Line {number} of the {name} text.\n" for number in range(500))
        Path(f"{name}.txt").write_text("".join(lines))
    create(lasting(2))
    owner = add(world)
    owner.enter(f"{START} {owner.home} {option}")
    owner.finish()
    more = f"--more-tokens {2 * ROUND_TOKENS} {owner.home}"
    owner.enter(f"run continue --data first.txt {more}")
    owner.finish()
    owner.enter(find_command(owner.enter(f"run continue --no-start {more}")))
    owner.finish()
    owner.enter(f"run continue --data second.txt {more}")
    command = verify_as_printed(owner, owner.finish())
    assert command.endswith("--data-dir 'my run-2/tokens' --data-dir 'my run-4/tokens'")
    archive = Path("elsewhere") if option else _ARCHIVE
    assert len(list(archive.glob("*/log"))) == 4
    assert _ARCHIVE.exists() == (not option)


def test_archive_that_was_turned_off_is_not_begun_later(world: World) -> None:
    create(lasting(6))
    owner = add(world)
    owner.enter(f"{START} {owner.home} --no-archive")
    until_trained(world, owner)
    owner.stop()
    owner.enter(f"{START} {owner.home}")
    assert _NONE in owner.finish()
    owner.enter(f"run continue {owner.home}")
    assert _NONE in owner.finish()
    assert not list(Path().glob("*/archive"))


def test_deleted_archive_stays_deleted(world: World) -> None:
    owner = found(world, lasting(2))
    owner.finish()
    shutil.rmtree(_ARCHIVE)
    owner.enter(f"run continue {owner.home}")
    assert _NONE in owner.finish()
    assert not list(Path().glob("*/archive"))


def test_run_above_a_gigabyte_keeps_none_and_says_so(world: World) -> None:
    owner = found(world, lasting(count_rounds_in_a_gigabyte() + 1))
    assert owner.machine.has_logged("archive:  none, since it could take 1")
    owner.machine.interrupt()
    assert _NONE in owner.finish()
    assert not _ARCHIVE.exists()


def test_archive_goes_on_once_an_amendment_exceeds_the_estimate(world: World) -> None:
    rounds = count_rounds_in_a_gigabyte()
    assert 0.99e9 < estimate_archive_bytes(tiny_run(lasting(rounds))) < 1e9
    owner = found(world, lasting(rounds))
    owner.enter(f"run amend 'my run' --tokens {2 * rounds * ROUND_TOKENS} {owner.home}")
    owner.stop()
    owner.enter(f"{START} {owner.home}")
    until_trained(world, owner)
    owner.machine.interrupt()
    verify_as_printed(owner, owner.finish())


def test_summary_names_the_rounds_and_the_run_that_an_archive_lacks(world: World) -> None:
    owner = found(world, lasting(2))
    owner.finish()
    (first,) = _ARCHIVE.iterdir()
    owner.enter(f"run continue {owner.home}")
    owner.finish()
    shutil.rmtree(first / "updates")
    owner.enter(f"run continue {owner.home}")
    summary = owner.finish()
    assert "cannot verify the whole run: it lacks rounds 0, 1\n" in summary
    assert "Verify it" not in summary
    shutil.rmtree(first)
    owner.enter(f"run continue {owner.home}")
    assert f"it lacks run {first.name}" in owner.finish()


@pytest.mark.parametrize("is_shared", [True, False], ids=["the home's disk", "another disk"])
def test_archive_stops_before_its_disk_is_full(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_shared: bool
) -> None:
    if not is_shared:
        monkeypatch.chdir(tmp_path)  # the homes are on a RAM disk, if this machine has one
    owner = found(world, lasting(6))
    world.until(lambda: any(_ARCHIVE.glob("*/updates/*/*")))
    # That is room for thousands of updates, but less than the archive must leave.
    nearly_full = shutil.disk_usage(world.folder)._replace(free=900 * 10**6)
    with patch("shutil.disk_usage", return_value=nearly_full):
        summary = owner.finish()
    assert owner.machine.has_logged("the archive has stopped")
    assert "Done after 6 rounds" in summary
    assert "cannot verify the whole run: it lacks rounds " in summary
    assert "Verify it" not in summary


def test_virtual_peer_keeps_no_archive_unless_it_asks(world: World) -> None:
    founder = world.add(result_dir=world.folder)
    world.start_run(tiny_run(lasting(4)))
    assert world.until_exit(founder).archive is None
    assert not (world.folder / "archive").exists()
