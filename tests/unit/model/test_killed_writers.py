"""Atomic directories: a writer killed at any moment leaves the old checkpoint or the new one."""

import errno
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest
import torch

from psyche_p2p.common import files
from psyche_p2p.common.errors import StorageError
from psyche_p2p.common.files import new_folder, restore_folder
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.checkpoint.writer import WriteOptions, write_checkpoint
from psyche_p2p.model.nn.transformer import initial_state
from tests.support.model.configs import tiny_config
from tests.support.paths import ROOT

CONFIG = tiny_config()

# Writes a new directory over the first and kills itself at the n-th of the system calls that
# matter, so that every state a crash can leave behind is seen.
_KILLED_WRITER = """
import os, signal, sys
from pathlib import Path
from psyche_p2p.common import files

remaining = int(sys.argv[2])

def dying(function):
    def call(*arguments, **keywords):
        global remaining
        remaining -= 1
        if remaining < 0:
            os.kill(os.getpid(), signal.SIGKILL)
        return function(*arguments, **keywords)
    return call

os.fsync, os.unlink = dying(os.fsync), dying(os.unlink)
files.Path.rename = dying(files.Path.rename)
files._exchange = dying(files._exchange if sys.argv[3] == "exchange" else lambda *_: False)
with files.new_folder(Path(sys.argv[1]), replace=True) as partial:
    for name in ("one", "two", "three"):
        (partial / name).write_text("new")
"""


def run_killed(script: str, folder: Path, *arguments: str) -> bool:
    """Run a writer that kills itself; return False if it ran to completion."""
    result = subprocess.run(
        [sys.executable, "-c", script, str(folder), *arguments],
        check=False,
        cwd=ROOT,
    )
    assert result.returncode in (0, -signal.SIGKILL)
    return result.returncode != 0


def seed_in(folder: Path) -> int:
    """Return the seed of the complete state in a checkpoint; loading verifies every hash."""
    state = open_checkpoint(folder).read_state()
    seeds = [
        seed
        for seed in (1, 2)
        if all(torch.equal(state[n], tensor) for n, tensor in initial_state(CONFIG, seed).items())
    ]
    assert len(seeds) == 1
    return seeds[0]


@pytest.mark.slow
@pytest.mark.parametrize(("existed", "way"), [(True, "exchange"), (True, "renames"), (False, "")])
def test_writer_killed_anywhere_leaves_the_old_or_the_new_directory(
    tmp_path: Path, existed: bool, way: str
) -> None:
    seen, calls, killed = [], 0, True
    while killed:
        folder = tmp_path / str(calls)
        if existed:
            folder.mkdir()
            for name in ("one", "two"):
                (folder / name).write_text("old")
        killed = run_killed(_KILLED_WRITER, folder, str(calls), way)
        restore_folder(folder)
        seen.append({path.name: path.read_text() for path in folder.glob("*")})
        shutil.rmtree(folder, ignore_errors=True)
        with new_folder(folder):  # what its user has deleted does not come back
            pass
        assert not list(tmp_path.glob(".*"))
        calls += 1
    new = dict.fromkeys(("one", "two", "three"), "new")
    old = dict.fromkeys(("one", "two"), "old") if existed else {}
    # old up to the exchange, new from there on, and nothing else
    assert seen == [old] * seen.count(old) + [new] * seen.count(new)
    assert seen.count(old) >= 4
    assert seen.count(new) >= 2


@pytest.mark.parametrize("failing", ["_sync_files", "_exchange"])
def test_disk_failure_leaves_only_the_old_directory(tmp_path: Path, failing: str) -> None:
    folder = tmp_path / "c"
    write_checkpoint(folder, CONFIG, initial_state(CONFIG, 1))
    full_disk = mock.patch.object(files, failing, side_effect=OSError(28, "full"))
    with full_disk, pytest.raises(StorageError, match="No space left on device; free some space"):
        write_checkpoint(
            folder, CONFIG, initial_state(CONFIG, 2), options=WriteOptions(replace=True)
        )
    assert seed_in(folder) == 1
    assert [path.name for path in tmp_path.iterdir()] == ["c"]


def test_error_inside_the_block_writes_nothing(tmp_path: Path) -> None:
    with pytest.raises(StorageError), new_folder(tmp_path / "c") as partial:
        (partial / "file").rename(tmp_path / "elsewhere")
    assert list(tmp_path.iterdir()) == []


def test_leftovers_of_a_killed_writer_are_removed(tmp_path: Path) -> None:
    left_over = tmp_path / ".c.partial"
    (left_over / "deep").mkdir(parents=True)
    (left_over / "deep" / "file").write_text("half")
    (left_over / "old").write_text("half")
    with new_folder(tmp_path / "c") as partial:
        (partial / "file").write_text("whole")
    assert [path.name for path in tmp_path.iterdir()] == ["c"]
    assert [path.name for path in (tmp_path / "c").iterdir()] == ["file"]


def test_concurrent_writer_is_refused(tmp_path: Path) -> None:
    with new_folder(tmp_path / "c") as partial:
        (partial / "file").write_text("first")
        second = new_folder(tmp_path / "c")
        with pytest.raises(StorageError, match="another process is writing"):
            second.__enter__()
    assert (tmp_path / "c" / "file").read_text() == "first"


@pytest.mark.parametrize(
    "libc", [object(), mock.Mock(renameat2=lambda *_: -1)], ids=["macOS", "Windows drive"]
)
def test_directory_is_replaced_without_an_atomic_exchange(tmp_path: Path, libc: object) -> None:
    (tmp_path / "c" / "old").mkdir(parents=True)
    with (
        mock.patch.multiple("ctypes", CDLL=lambda *_, **__: libc, get_errno=lambda: errno.EINVAL),
        new_folder(tmp_path / "c", replace=True) as partial,
    ):
        (partial / "new").touch()
    assert [path.name for path in tmp_path.rglob("*")] == ["c", "new"]


def test_ctrl_c_between_the_renames_leaves_the_old_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt_second(source: Path, target: Path) -> Path:
        if source.suffix != ".partial":
            return source.replace(target)
        restore_folder(target)
        assert not target.exists(), "a reader has got in a living writer's way"
        raise KeyboardInterrupt

    (tmp_path / "c" / "old").mkdir(parents=True)
    monkeypatch.setattr(files, "_exchange", lambda *_: False)
    monkeypatch.setattr(Path, "rename", interrupt_second)
    with pytest.raises(KeyboardInterrupt), new_folder(tmp_path / "c", replace=True):
        pass
    assert [path.name for path in tmp_path.rglob("*")] == ["c", "old"]


def test_missing_parent_directory_is_reported(tmp_path: Path) -> None:
    folder = new_folder(tmp_path / "no" / "c")
    with pytest.raises(StorageError, match="create the directory first"):
        folder.__enter__()
