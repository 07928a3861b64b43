"""`psyche-peer inspect blob --repair`: check and repair a peer's local blob store."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import click

from psyche_p2p.blobs import BlobStore, DamagedBlob, check_store
from psyche_p2p.blobs.folders import StoreFolders
from psyche_p2p.cli.terminal import show_progress
from psyche_p2p.errors import ExitCode, StorageError
from psyche_p2p.node.storage.home import Home

_MB = 1_000_000


def repair_stores(home: Path, as_json: bool) -> int:
    """Verify every blob of a stopped peer, discard corrupted chunks, and return the exit code."""
    folder = Home(home.expanduser())
    roots = [run.store for run in folder.known_runs() if run.store.is_dir()]
    if not roots:
        raise StorageError(f"no peer has kept blobs in {str(home)!r}", "give its home with --store")
    with folder.locked():
        stores = [BlobStore(StoreFolders(root), max_bytes=0) for root in roots]
        blobs, damaged = _check_all(stores)
        usages = [blob_store.usage() for blob_store in stores]
    size_bytes = sum(usage.size_bytes for usage in usages)
    pinned_bytes = sum(usage.pinned_bytes for usage in usages)
    if as_json:
        values = {
            "blobs": blobs,
            "size_bytes": size_bytes,
            "pinned_bytes": pinned_bytes,
            "damaged": [_describe(blob) for blob in damaged],
        }
        click.echo(json.dumps(values))
    else:
        for blob in damaged:
            click.echo(_line(blob))
        click.echo(
            f"{blobs} blobs checked, {len(damaged)} damaged; the store has "
            f"{size_bytes / _MB:.1f} MB, {pinned_bytes / _MB:.1f} of them in use"
        )
    return ExitCode.INVALID if damaged else ExitCode.OK


def _check_all(stores: list[BlobStore]) -> tuple[int, list[DamagedBlob]]:
    """Return the number of blobs checked, and the corrupted ones."""
    total = sum(
        status.st_size for blob_store in stores for _, status in blob_store.folders.list_blobs()
    )
    blobs, done = 0, 0
    damaged: list[DamagedBlob] = []
    with show_progress("checking", total) as on_done:

        def advance(size_bytes: int) -> None:
            nonlocal done
            done += size_bytes
            on_done(done)

        for blob_store in stores:
            report = check_store(blob_store, advance)
            blobs += report.blobs
            damaged += report.damaged
    return blobs, damaged


def _describe(damaged: DamagedBlob) -> dict[str, Any]:
    return {
        "blob": damaged.blob_hash.hex(),
        "is_deleted": damaged.manifest is None,
        "missing_chunks": list(damaged.missing),
    }


def _line(damaged: DamagedBlob) -> str:
    name = f"blob {damaged.blob_hash.hex()} was damaged"
    if damaged.manifest is None:
        return f"{name}, nothing of it could be trusted, and it was deleted"
    return f"{name}: {len(damaged.missing)} of {len(damaged.manifest.chunks)} chunks are lost"
