"""`psyche-peer inspect-blob`: what is in a blob, whether it is valid, and how two of them differ.

It finds what it is told to look at as a file, or by the first digits of its hash in a store.
"""

from __future__ import annotations

import json
import mmap
import os
import stat
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

import click

from psyche_p2p.blobs import BlobStore, Expectation, Update, read_layout, read_update
from psyche_p2p.blobs.folders import StoreFolders, parse_hash
from psyche_p2p.cli.inspection.blob_report import (
    BlobSource,
    Report,
    blob_sheets,
    describe_blob,
    describe_difference,
    describe_fit,
    difference_sheets,
    fit_sheets,
    validate_source,
)
from psyche_p2p.cli.options import PATH
from psyche_p2p.cli.terminal import Sheet, print_sheets
from psyche_p2p.errors import ExitCode, StorageError
from psyche_p2p.files import storage_error
from psyche_p2p.ids import BlobHash
from psyche_p2p.node.storage.home import DEFAULT_HOME
from psyche_p2p.wire import BlobKind

_LARGEST_BYTES = 1 << 40
_SHORTEST_HASH = 6
_DEEPEST_STORE = 5
"""In the folder of a local network: PEER/runs/RUN/store."""
_HEXADECIMAL = set("0123456789abcdef")


@click.command(
    "inspect-blob",
    epilog="Examples: psyche-peer inspect-blob 4f1c09ab --json;  "
    "psyche-peer inspect-blob --diff a.blob b.blob",
)
@click.argument("blob", metavar="HASH|FILE", required=False)
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
@click.option("--diff", nargs=2, metavar="A B", help="Compare two updates instead.")
@click.option(
    "--against",
    type=PATH,
    metavar="CHECKPOINT",
    help="Also say whether the tensors fit this checkpoint.",
)
@click.option(
    "--store",
    type=PATH,
    default=DEFAULT_HOME,
    show_default=True,
    help="Where to look for a hash: a store, or a folder with stores below it.",
)
def inspect_blob(
    blob: str | None,
    as_json: bool,
    diff: tuple[str, str] | None,
    against: Path | None,
    store: Path,
) -> int:
    """Show the blob in FILE, or the one whose hash begins with HASH.

    Header, sections, and for each tensor of an update: shape and slice, the votes, their share of
    the parameters, how many of them are up, bits for each and their ratio to the entropy bound.

    Exit code 0: valid. 11: not a valid blob, or it does not fit the checkpoint; the reasons are
    shown. 5: not found, or it cannot be read.
    """
    if (blob is None) == (diff is None):
        raise click.UsageError("give a blob, or two with --diff")
    if diff is not None:
        if against is not None:
            raise click.UsageError("--against is for one blob")
        return _show_difference(open_source(diff[0], store), open_source(diff[1], store), as_json)
    return _show_blob(open_source(str(blob), store), against, as_json)


def open_source(text: str, stores: Path) -> BlobSource:
    """The file of that name, else the blob whose hash begins so in a store at or below `stores`."""
    path = Path(text)
    if path.exists():
        return BlobSource(text, _map_file(path), None)
    if len(text) < _SHORTEST_HASH or not set(text) <= _HEXADECIMAL:
        raise StorageError(
            f"there is no file {text!r}",
            f"give a file, or at least {_SHORTEST_HASH} hexadecimal digits of a blob's hash",
        )
    found = {
        blob_hash: folders
        for folders in _find_stores(stores)
        for blob_hash in _matching(folders, text)
    }
    if len(found) > 1:
        raise StorageError(f"{len(found)} blobs begin with {text}", "give more digits")
    for blob_hash, folders in found.items():
        data = BlobStore(folders, 0).read(blob_hash)
        return BlobSource(str(folders.blob(blob_hash)), data, blob_hash)
    raise _not_found(text, stores)


def _show_blob(source: BlobSource, against: Path | None, as_json: bool) -> int:
    reasons = validate_source(source, Expectation.of_anything(_LARGEST_BYTES))
    report = describe_blob(source, reasons)
    sheets = list(blob_sheets(report))
    is_good = not reasons
    if against is not None and "header" in report:
        report["fit"] = describe_fit(read_layout(source.data).header, against)
        sheets += fit_sheets(report["fit"])
        is_good = is_good and report["fit"]["fits"]
    _print(report, sheets, as_json)
    return ExitCode.OK if is_good else ExitCode.INVALID


def _show_difference(first: BlobSource, second: BlobSource, as_json: bool) -> int:
    for source in (first, second):
        reasons = validate_source(source, Expectation.of_anything(_LARGEST_BYTES))
        if reasons:
            report = describe_blob(source, reasons)
            _print(report, blob_sheets(report), as_json)
            return ExitCode.INVALID
    report = describe_difference(_require_update(first), _require_update(second))
    _print(report, difference_sheets(report), as_json)
    return ExitCode.OK


def _require_update(source: BlobSource) -> Update:
    view = read_layout(source.data)
    if view.header.kind is not BlobKind.UPDATE:
        kind = view.header.kind.name.lower()
        raise click.UsageError(f"{source.name} is of kind {kind}, this needs an update")
    return read_update(view)


def _print(report: Report, sheets: Iterable[Sheet], as_json: bool) -> None:
    if as_json:
        click.echo(json.dumps(report, indent=2))
    else:
        print_sheets(list(sheets), sys.stdout)


def _find_stores(root: Path) -> Iterator[StoreFolders]:
    """The stores in a folder and a few levels below it."""
    root = root.expanduser()
    patterns = ["/".join(["*"] * depth + ["partial"]) for depth in range(_DEEPEST_STORE)]
    for pattern in patterns:
        for partials in sorted(root.glob(pattern)):
            folders = StoreFolders(partials.parent)
            if folders.blobs.is_dir() and folders.pins.is_dir():
                yield folders


def _matching(folders: StoreFolders, digits: str) -> list[BlobHash]:
    """The complete blobs of a store whose hash begins with these digits."""
    names = [path.name for path in (folders.blobs / digits[:2]).glob(f"{digits}*")]
    return [found for found in map(parse_hash, names) if found is not None]


def _not_found(digits: str, stores: Path) -> StorageError:
    for folders in _find_stores(stores):
        for path in folders.partials.glob(f"{digits}*"):
            return StorageError(
                f"blob {path.name} is not complete: its transfer was interrupted",
                "start the peer again, which fetches the rest",
            )
    return StorageError(
        f"no store in {str(stores)!r} holds a blob {digits}",
        "name the folder of the store with --store",
    )


def _map_file(path: Path) -> memoryview:
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
        try:
            status = os.fstat(descriptor)
            if not stat.S_ISREG(status.st_mode):
                raise StorageError(f"{str(path)!r} is not a regular file", "give a blob's file")
            if not status.st_size:
                return memoryview(b"")
            return memoryview(mmap.mmap(descriptor, 0, access=mmap.ACCESS_READ))
        finally:
            os.close(descriptor)
    except OSError as error:
        raise storage_error("cannot read", path, error) from error
