"""The listing of a blob store, as JSON values and as a table.

It only reads, and takes no lock: the store's peer may be running, and evicting blobs meanwhile.
"""

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from psyche_p2p.blobs import compute_blob_hash, compute_manifest, read_layout
from psyche_p2p.blobs.folders import StoreFolders
from psyche_p2p.blobs.manifest import BlobError
from psyche_p2p.cli.inspection.acceptance import UpdateHistory
from psyche_p2p.cli.inspection.blob_report import Report
from psyche_p2p.cli.terminal import Sheet, format_plain, name_peer
from psyche_p2p.common.files import map_file, translate_os_errors
from psyche_p2p.common.ids import BlobHash, short_id
from psyche_p2p.common.text import show_bytes
from psyche_p2p.wire import BlobHeader, BlobKind

_COLUMNS = ("hash", "kind", ">round", "author", ">tier", ">size", "status")


@dataclass(frozen=True, slots=True)
class ListedBlob:
    """A complete blob in a store."""

    blob_hash: BlobHash
    size_bytes: int
    header: BlobHeader | None
    is_damaged: bool
    """True if the file is unreadable, is no blob, or does not have the hash in its name."""


def scan_store(folders: StoreFolders) -> Iterator[ListedBlob]:
    """Yield the complete blobs of a store, each checked against its hash."""
    with translate_os_errors("cannot list", folders.root):
        files = list(folders.list_blobs())
    for blob_hash, status in files:
        blob = _check_blob(folders, blob_hash, status.st_size)
        if blob is not None:
            yield blob


def _check_blob(folders: StoreFolders, blob_hash: BlobHash, size_bytes: int) -> ListedBlob | None:
    """Read a blob's header and verify its hash; None if it has just been evicted."""
    try:
        data = map_file(folders.blob(blob_hash))
        header = read_layout(data).header
    except FileNotFoundError:
        return None
    except OSError, BlobError:
        return ListedBlob(blob_hash, size_bytes, None, is_damaged=True)
    is_damaged = compute_blob_hash(compute_manifest([data])) != blob_hash
    return ListedBlob(blob_hash, size_bytes, header, is_damaged)


def describe_store(
    folders: StoreFolders, blobs: Sequence[ListedBlob], history: UpdateHistory | None
) -> Report:
    """Report a store's blobs by round. Those without a readable header come last."""

    def order(blob: ListedBlob) -> tuple[float, int, int, str]:
        header = blob.header
        if header is None:
            return math.inf, 0, 0, ""
        return header.round, header.kind, header.tier, header.producer or ""

    return {
        "store": str(folders.root),
        "log": None if history is None else str(history.path),
        "blobs": [_describe(blob, history) for blob in sorted(blobs, key=order)],
    }


def format_store(report: Report) -> str:
    """Format the result of `describe_store` as a table, with a line of totals."""
    blobs = report["blobs"]
    if not blobs:
        return f"{report['store']}: no blobs\n"
    # Borders would not fit into 80 columns, and a hash that is cut short cannot be copied.
    table = format_plain(Sheet(report["store"], _COLUMNS, tuple(map(_format_row, blobs))))
    size = show_bytes(sum(blob["size_bytes"] for blob in blobs))
    counts = Counter(blob["status"] for blob in blobs)
    statuses = ", ".join(f"{count} {status}" for status, count in counts.most_common())
    return f"{table}  {size} in total: {statuses}\n"


def _describe(blob: ListedBlob, history: UpdateHistory | None) -> Report:
    header = blob.header
    author = None if header is None else header.producer
    return {
        "hash": blob.blob_hash.hex(),
        "kind": None if header is None else header.kind.name.lower(),
        "round": None if header is None else header.round,
        "author": author,
        "author_name": None if history is None or author is None else history.names.get(author),
        "tier": None if header is None else header.tier,
        "size_bytes": blob.size_bytes,
        "status": _find_status(blob, history),
    }


def _find_status(blob: ListedBlob, history: UpdateHistory | None) -> str:
    if blob.is_damaged or blob.header is None:
        return "damaged"
    if history is None or blob.header.kind is not BlobKind.UPDATE:
        return "intact"
    status, _ = history.find_status(blob.header.round, blob.blob_hash)
    return status.value


def _format_row(blob: Report) -> tuple[str, ...]:
    cells = (
        short_id(bytes.fromhex(blob["hash"])),
        blob["kind"],
        blob["round"],
        None if blob["author"] is None else name_peer(blob["author"], blob["author_name"]),
        blob["tier"],
        show_bytes(blob["size_bytes"]),
        blob["status"],
    )
    return tuple("-" if cell is None else str(cell) for cell in cells)
