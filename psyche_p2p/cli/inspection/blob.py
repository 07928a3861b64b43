"""`psyche-peer inspect blob`: show, validate and compare blobs, given by file or hash prefix."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

import click

from psyche_p2p.blobs import BlobStore, BlobView, Expectation, read_layout
from psyche_p2p.blobs.folders import StoreFolders, parse_hash
from psyche_p2p.cli.inspection.blob_report import (
    BlobSource,
    Report,
    blob_sheets,
    decode_update,
    describe_blob,
    describe_difference,
    describe_fit,
    difference_sheets,
    fit_sheets,
    validate_source,
)
from psyche_p2p.cli.options import PATH
from psyche_p2p.cli.terminal import Sheet, print_sheets
from psyche_p2p.common.errors import ExitCode, StorageError
from psyche_p2p.common.files import map_file, storage_error
from psyche_p2p.common.ids import BlobHash
from psyche_p2p.node.storage.home import DEFAULT_HOME
from psyche_p2p.node.storage.home_version import open_home
from psyche_p2p.wire import BlobKind

_LARGEST_BYTES = 1 << 40
_SHORTEST_HASH = 6
_DEEPEST_STORE = 5
"""The number of directory levels that are searched for stores. It suffices for a localnet
directory, whose stores are at PEER/runs/RUN/store.
"""
_HEXADECIMAL = set("0123456789abcdef")


@click.command(
    epilog="Examples: psyche-peer inspect blob 4f1c09ab --json;  "
    "psyche-peer inspect blob --diff a.blob b.blob",
)
@click.argument("blob", metavar="HASH|FILE", required=False)
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
@click.option("--diff", nargs=2, metavar="A B", help="Compare two updates, each a hash or a file.")
@click.option(
    "--against",
    type=PATH,
    metavar="CHECKPOINT",
    help="Also check the blob's schema and tensor shapes against this checkpoint.",
)
@click.option(
    "--store",
    type=PATH,
    default=DEFAULT_HOME,
    show_default=True,
    help="The blob store to search for HASH, or a directory that contains stores.",
)
def inspect_blob(
    blob: str | None,
    as_json: bool,
    diff: tuple[str, str] | None,
    against: Path | None,
    store: Path,
) -> int:
    """Show and validate the blob in FILE, or the stored blob whose hash starts with HASH.

    Prints the header and sections. For each tensor of an update it also prints the shape, the
    slice, the number of values that are not zero, their density, the number of positive ones, and
    the norm. In a sharded run an update lists its pieces, and a piece or a sum its stripes.

    Exit codes: 0: valid. 5: not found or unreadable. 11: invalid, or it does not fit the
    checkpoint; the reasons are listed.
    """
    if (blob is None) == (diff is None):
        raise click.UsageError("give a blob, or two with --diff")
    if diff is not None:
        if against is not None:
            raise click.UsageError("--against is for one blob")
        return _show_difference(
            open_source(diff[0], store), open_source(diff[1], store), as_json=as_json
        )
    return _show_blob(open_source(str(blob), store), against, as_json=as_json)


def open_source(text: str, stores: Path) -> BlobSource:
    """Open a file by path, or else a blob by hash prefix in any store under `stores`."""
    path = Path(text)
    if path.exists():
        return BlobSource(text, _map_file(path), None)
    if len(text) < _SHORTEST_HASH or not set(text) <= _HEXADECIMAL:
        raise StorageError(
            f"there is no file {text!r}",
            f"give a file, or at least {_SHORTEST_HASH} hexadecimal digits of a blob's hash",
        )
    matches = {
        blob_hash: folders
        for folders in _find_stores(open_home(stores).path)
        for blob_hash in _matching(folders, text)
    }
    if len(matches) > 1:
        raise StorageError(f"{len(matches)} blobs begin with {text}", "give more digits")
    if not matches:
        raise _not_found(text, stores)
    blob_hash, folders = matches.popitem()
    data = BlobStore(folders, 0).read(blob_hash)
    return BlobSource(str(folders.blob(blob_hash)), data, blob_hash)


def _show_blob(source: BlobSource, against: Path | None, *, as_json: bool) -> int:
    reasons = validate_source(source, Expectation.of_anything(_LARGEST_BYTES))
    report = describe_blob(source, reasons)
    sheets = list(blob_sheets(report))
    is_good = not reasons
    if against is not None and "header" in report:
        report["fit"] = describe_fit(read_layout(source.data).header, against)
        sheets += fit_sheets(report["fit"])
        is_good = is_good and report["fit"]["fits"]
    _print(report, sheets, as_json=as_json)
    return ExitCode.OK if is_good else ExitCode.INVALID


def _show_difference(first: BlobSource, second: BlobSource, *, as_json: bool) -> int:
    for source in (first, second):
        reasons = validate_source(source, Expectation.of_anything(_LARGEST_BYTES))
        if reasons:
            report = describe_blob(source, reasons)
            _print(report, blob_sheets(report), as_json=as_json)
            return ExitCode.INVALID
    ours = _require_update(first)
    theirs = _require_update(second)
    if ours.header.schema_hash != theirs.header.schema_hash:
        raise click.UsageError("the two updates are of different models")
    report = describe_difference(decode_update(ours), decode_update(theirs))
    _print(report, difference_sheets(report), as_json=as_json)
    return ExitCode.OK


def _require_update(source: BlobSource) -> BlobView:
    view = read_layout(source.data)
    if view.header.kind is not BlobKind.UPDATE:
        kind = view.header.kind.name.lower()
        raise click.UsageError(f"{source.name} is of kind {kind}, this needs an update")
    if view.header.shard_count:
        raise click.UsageError(f"{source.name} only lists its pieces, this needs a whole update")
    return view


def _print(report: Report, sheets: Iterable[Sheet], *, as_json: bool) -> None:
    if as_json:
        click.echo(json.dumps(report, indent=2))
    else:
        print_sheets(list(sheets), sys.stdout)


def _find_stores(root: Path) -> Iterator[StoreFolders]:
    """Yield the blob stores in a directory and a few levels below it."""
    root = root.expanduser()
    for depth in range(_DEEPEST_STORE):
        # A store is recognized by its three directories: of partial blobs, blobs and pins.
        for partials in sorted(root.glob("*/" * depth + "partial")):
            folders = StoreFolders(partials.parent)
            if folders.blobs.is_dir() and folders.pins.is_dir():
                yield folders


def _matching(folders: StoreFolders, digits: str) -> list[BlobHash]:
    """Return the hashes of a store's complete blobs that start with `digits`."""
    names = [path.name for path in (folders.blobs / digits[:2]).glob(f"{digits}*")]
    return [blob_hash for blob_hash in map(parse_hash, names) if blob_hash is not None]


def _not_found(digits: str, stores: Path) -> StorageError:
    for folders in _find_stores(stores):
        for path in folders.partials.glob(f"{digits}*"):
            return StorageError(
                f"blob {path.name} is not complete: its transfer was interrupted",
                "start the peer again, which fetches the rest",
            )
    return StorageError(
        f"no store in {str(stores)!r} holds a blob {digits}",
        "name the store's directory with --store",
    )


def _map_file(path: Path) -> memoryview:
    try:
        return map_file(path)
    except OSError as error:
        raise storage_error("cannot read", path, error) from error
