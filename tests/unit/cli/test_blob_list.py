"""`psyche-peer inspect blob` without an argument, on a store that has no log beside it."""

import shlex
from collections.abc import Callable
from pathlib import Path

import pytest

from psyche_p2p.blobs import BlobStore
from psyche_p2p.cli.inspection.blob_list import scan_store
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.common.ids import short_id
from tests.support.blobs.builders import ORIGIN, make_parameters, make_targets, make_update
from tests.support.cli import shell
from tests.unit.cli.test_inspect_blob import Output, inspect, inspect_json

DAMAGES: dict[str, Callable[[bytes], bytes]] = {
    "flipped bit": lambda data: data[:-1] + bytes([data[-1] ^ 1]),
    "truncated": lambda data: data[:40],
    "empty": lambda _: b"",
}


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> BlobStore:
    """A store in the default home, with three kinds of blob."""
    monkeypatch.setenv("HOME", str(tmp_path))
    store = BlobStore.open(tmp_path / ".psyche-p2p" / "runs" / "0123" / "store", 1 << 24)
    for sealed in (make_update(), make_targets(), make_parameters()):
        store.add(sealed)
    return store


def test_every_kind_is_listed(store: BlobStore, capsys: Output) -> None:
    code, report = inspect_json(capsys)
    (listing,) = report["stores"]
    assert (code, listing["store"], listing["log"]) == (0, str(store.folders.root), None)
    by_kind = {blob["kind"]: blob for blob in listing["blobs"]}
    assert by_kind.keys() == {"update", "teacher_targets", "parameters"}
    update = make_update()
    assert by_kind["update"] == {
        "hash": update.blob_hash.hex(),
        "kind": "update",
        "round": ORIGIN.round,
        "author": ORIGIN.producer,
        "author_name": None,
        "tier": ORIGIN.tier,
        "size_bytes": len(update.to_bytes()),
        "status": "intact",
    }
    assert inspect() == ExitCode.OK
    _, heading, *rows, _ = capsys.readouterr().out.splitlines()
    assert heading.split() == ["hash", "kind", "round", "author", "tier", "size", "status"]
    assert [inspect(row.split()[0]) for row in rows] == [ExitCode.OK] * 3
    assert "unknown without the run's log" in capsys.readouterr().out


@pytest.mark.parametrize("damage", DAMAGES)
def test_damaged_blob_is_listed_and_kept(store: BlobStore, capsys: Output, damage: str) -> None:
    first, _ = next(store.folders.list_blobs())
    path = store.folders.blob(first)
    damaged = DAMAGES[damage](path.read_bytes())
    path.chmod(0o644)
    path.write_bytes(damaged)
    store.folders.manifest(first).unlink()  # a store that rebuilt it would delete the blob
    assert inspect() == ExitCode.INVALID
    lines = capsys.readouterr().out.splitlines()
    (row,) = (line for line in lines if short_id(first) in line)
    assert row.endswith("damaged")
    assert lines[-1].endswith("2 intact, 1 damaged")
    assert inspect(short_id(first)) == ExitCode.INVALID
    assert path.read_bytes() == damaged


def test_blob_that_is_evicted_during_the_listing_is_left_out(store: BlobStore) -> None:
    first, second, third = (blob_hash for blob_hash, _ in store.folders.list_blobs())
    scan = scan_store(store.folders)
    assert next(scan).blob_hash == first
    store.remove(second)
    assert [(blob.blob_hash, blob.is_damaged) for blob in scan] == [(third, False)]


def test_unreadable_log_does_not_end_the_listing(store: BlobStore, capsys: Output) -> None:
    store.folders.root.with_name("log").write_bytes(b"junk")
    assert inspect() == ExitCode.OK
    printed = capsys.readouterr()
    assert "3 intact" in printed.out
    assert "a block log cannot be read" in printed.err


def test_unknown_hash_advises_the_listing(store: BlobStore, capsys: Output) -> None:
    assert inspect("00" * 5, "--home", store.folders.root) == ExitCode.STORAGE
    cause, _, command = capsys.readouterr().err.partition(": psyche-peer ")
    assert "such as a state root" in cause
    assert shell.run(*shlex.split(command)) == ExitCode.OK


def test_missing_store_is_an_error_and_an_empty_one_is_not(tmp_path: Path, capsys: Output) -> None:
    assert inspect("--home", tmp_path) == ExitCode.STORAGE
    assert "with --home" in capsys.readouterr().err
    BlobStore.open(tmp_path, 0)
    assert inspect("--home", tmp_path) == ExitCode.OK
    assert "no blobs" in capsys.readouterr().out
