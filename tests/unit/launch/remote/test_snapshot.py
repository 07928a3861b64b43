"""The snapshot of a launch, and what a worker's folder makes of it."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from psyche_p2p.common.errors import ConfigError
from psyche_p2p.launch.remote import snapshot as snapshots
from psyche_p2p.launch.remote.folder import WorkerFolder
from psyche_p2p.launch.remote.messages import Listing
from psyche_p2p.launch.remote.snapshot import MAX_FILE_BYTES, Snapshot
from tests.support.launch.remote.files import PRIVATE_KEY, select, write, write_dated, write_texts

_LARGE = "x" * (MAX_FILE_BYTES + 1)


@pytest.fixture
def folder(root: Path) -> WorkerFolder:
    folder = WorkerFolder(root.name)
    folder.root.mkdir(parents=True)
    return folder


@contextmanager
def launch(root: Path, *, has_local_worker: bool = False) -> Iterator[tuple[Snapshot, Listing]]:
    selection = select(root)
    snapshot = Snapshot(selection, has_local_worker=has_local_worker)
    snapshot.take()
    try:
        yield snapshot, selection.listing
    finally:
        snapshot.remove()


def copy(root: Path, folder: WorkerFolder, *, is_interrupted: bool = False) -> list[str]:
    """Launch, and copy the wanted files without their times. Return their names."""
    with launch(root) as (snapshot, listing):
        names = [list(listing.files)[index] for index in folder.prepare_copy(listing)]
        for name in names:
            shutil.copy(snapshot.find_source(name) / name, folder.work / name)
        if not is_interrupted:
            folder.confirm_copy(listing)
    return names


def test_code_comes_first_and_no_part_of_a_dataset_is_taken(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshots, "MAX_TOTAL_BYTES", 100_000)
    write_texts(root, {"a.csv": "x" * 50_000, "z.yaml": "x" * 60_000, "data/labels.txt": ""})
    write_texts(root, {f"data/{index}.json": "" for index in range(30)})
    with launch(root) as (_, listing):
        assert set(listing.digests) == {"train.py", "z.yaml", "data/labels.txt"}


def test_snapshot_is_private_and_survives_another_launch(root: Path) -> None:
    write(root, ".env")
    with launch(root) as (snapshot, _):
        with launch(root):
            assert snapshot.folder is not None
        assert [path.name for path in snapshot.folder.iterdir()] == ["train.py"]
        for path in (snapshot.folder.parent, snapshot.folder / "train.py"):
            assert path.stat().st_mode & 0o077 == 0
    assert not snapshot.folder.parent.exists()


def test_only_a_large_file_is_lost_by_a_change(root: Path) -> None:
    write_dated(root / "edited", _LARGE)
    write_dated(root / "removed", _LARGE)
    with launch(root) as (snapshot, listing):
        (root / "train.py").unlink()
        snapshot.require_unchanged(listing.files)
        write_dated(root / "edited", _LARGE, millisecond=1)
        (root / "removed").unlink()
        with pytest.raises(ConfigError, match=r"^edited, removed changed after the launch"):
            snapshot.require_unchanged(listing.files)


def test_small_files_are_compared_by_content_and_large_ones_by_time(
    root: Path, folder: WorkerFolder
) -> None:
    write_dated(root / "config", "1")
    write_dated(root / "rows", _LARGE)
    assert copy(root, folder, is_interrupted=True) == ["config", "rows", "train.py"]
    assert copy(root, folder) == ["rows"], "it may have changed while it was sent"
    write_dated(root / "config", "1", millisecond=1)
    assert copy(root, folder) == []
    write_dated(root / "config", "2", millisecond=1)
    write_dated(root / "rows", _LARGE, millisecond=1)
    (root / "train.py").chmod(0o755)
    assert copy(root, folder) == ["config", "rows", "train.py"]
    write_dated(folder.work / "config", "3")  # the worker's script overwrites its inputs
    write_dated(folder.work / "rows", _LARGE)
    assert copy(root, folder) == ["config", "rows"]


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_ignored_file_is_deleted_only_if_it_came_from_the_host(
    root: Path, folder: WorkerFolder, is_interrupted: bool
) -> None:
    write(root, "notes private/deep/notes linked/rows .env ../elsewhere/rows")
    copy(root, folder, is_interrupted=is_interrupted)
    write(folder.work, ".env private/own")
    shutil.rmtree(folder.work / "linked")
    (folder.work / "linked").symlink_to(root.parent / "elsewhere")
    (root / ".psycheignore").write_text("/notes\nprivate\nlinked")
    copy(root, folder)
    left = {str(path.relative_to(folder.work)) for path in folder.work.rglob("*")}
    assert left == {"train.py", ".env", "private", "private/own", "linked"}
    assert (folder.work / "linked" / "rows").exists()


def test_resumed_copy_needs_no_room_for_what_has_arrived(folder: WorkerFolder) -> None:
    write_texts(folder.work, {"a": "x" * 100, "b": "x" * 100, "c": "x" * 40})
    listing = Listing(dict.fromkeys("abcd", (100, 0)))
    assert folder.count_needed_bytes(listing, [0, 1, 2, 3]) == 60 + 100 + 100


def test_local_worker_sees_withheld_files_as_they_were(root: Path, folder: WorkerFolder) -> None:
    texts = {"train.py": "old", ".env": "old", "deploy": PRIVATE_KEY}
    write_texts(root, texts | {"rows": _LARGE})
    with launch(root, has_local_worker=True) as (snapshot, listing):
        write_texts(root, {"train.py": "new", ".env": "new"})
        linked = folder.link(listing, root, snapshot.folder)
        assert {name: (folder.work / name).read_text() for name in texts} == texts
    assert [list(listing.files)[index] for index in linked] == ["rows"]
    assert not (folder.work / ".env").exists()
    assert (folder.work / "deploy").samefile(root / "deploy")
