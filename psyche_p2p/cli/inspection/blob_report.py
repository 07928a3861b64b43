"""The reports of `inspect blob`, as JSON values and as tables.

A stripe is a range of the model's parameters that is encoded by itself. In a sharded run, an update
only lists its pieces, each of which holds the stripes of one shard. Tier 0 is the full model, and
each higher tier halves the FFN width (docs/concepts/glossary.md).
"""

import math
from collections import deque
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from itertools import islice
from typing import Any

from psyche_p2p.blobs import (
    BlobView,
    Expectation,
    Flaw,
    Reason,
    compute_blob_hash,
    compute_manifest,
    read_layout,
    validate_blob,
)
from psyche_p2p.blobs.layout import STRIPED
from psyche_p2p.blobs.manifest import BlobError, count_chunks
from psyche_p2p.blobs.shards import as_blob_error, read_index, split_stripes
from psyche_p2p.blobs.summary import (
    Overlap,
    Strips,
    compare_updates,
    summarise_dense,
    summarise_targets,
    summarise_update,
)
from psyche_p2p.blobs.update import read_update_layout
from psyche_p2p.cli.inspection.acceptance import UpdateHistory
from psyche_p2p.cli.terminal import Sheet, name_peer
from psyche_p2p.codec import BLOCK, Quantized, VectorLayout, cut_stripes
from psyche_p2p.common.ids import BlobHash, PeerId, RoundIndex, short_id
from psyche_p2p.model.spec.tiers import matformer_prefix_dim
from psyche_p2p.wire import BlobHeader, BlobKind

_UPDATE_COLUMNS = ("tensor", "shape", "slice", ">nonzero", ">density", ">positive", ">norm")
_DENSE_COLUMNS = ("tensor", ">shape", "dtype", ">bytes", ">min", ">max", ">norm")
_OVERLAP_COLUMNS = ("tensor", ">in both", ">only A", ">only B", ">overlap", ">agreement")
_MOST_BLOCKS = 1 << 15
"""The most codec blocks in a stripe that is decoded. This bounds memory, since a stripe is decoded
at once. Only a tensor row of millions of parameters exceeds it.
"""
Report = dict[str, Any]


@dataclass(frozen=True, slots=True, eq=False)
class BlobSource:
    """The bytes of a blob and, if its file is named by a hash, that hash."""

    name: str
    data: memoryview
    wanted_hash: BlobHash | None

    def compute_hash(self) -> BlobHash:
        """Hash the blob's actual content."""
        return compute_blob_hash(compute_manifest([self.data]))


def validate_source(source: BlobSource, expected: Expectation) -> list[Reason]:
    """Return every reason to reject a blob, including a mismatch with its stored hash."""
    reasons = validate_blob(source.data, expected)
    if source.wanted_hash is not None and source.compute_hash() != source.wanted_hash:
        cause = f"the file of blob {short_id(source.wanted_hash)} has other content"
        reasons.append(Reason(Flaw.UNEXPECTED, cause))
    view = None if reasons else read_layout(source.data)
    if view is not None and view.header.kind is BlobKind.UPDATE and not view.header.shard_count:
        try:
            deque(decode_update(view), maxlen=0)  # decode every stripe, and keep none
        except BlobError as error:
            reasons.append(Reason(Flaw.CONTENT, str(error)))
    return reasons


def decode_update(view: BlobView) -> Strips:
    """Decode a whole update by its header alone, without its run; BlobError if it is malformed.

    Only one stripe is in memory at a time: a small blob can describe a huge update.
    """
    header = view.header
    listed = split_stripes(view)
    own = read_update_layout(header)
    # The header is untrusted. Its sizes are bounded by the payload before anything is allocated.
    if header.tier > header.max_tier or own.size > BLOCK * len(view.payload):
        raise BlobError("the stripes cannot hold these tensors at this tier")
    # The cut into stripes depends on the layouts of all tiers, and the header lists only its own.
    layouts = {}
    for tier in range(header.max_tier + 1):
        shapes = {name: _at_tier(name, s, header.tier, tier) for name, s in own.shapes.items()}
        layouts[tier] = VectorLayout(shapes)
    # Counting stops one past the listed number, so a header that describes very many stripes costs
    # little time.
    stripe_count = sum(1 for _ in islice(cut_stripes(layouts), len(listed) + 1))
    if stripe_count != len(listed):
        raise BlobError(f"these tensors do not have {len(listed)} stripes")
    for stripe, (_, data) in zip(cut_stripes(layouts), listed, strict=True):
        if (blocks := stripe.count_blocks(header.tier)) > _MOST_BLOCKS:
            raise BlobError(f"stripe {stripe.index} has {blocks} blocks, too many to decode")
        with as_blob_error():
            values_n = stripe.unpack(Quantized.decode(data, blocks).expand(), header.tier)
        yield from stripe.layouts[header.tier].split(values_n).items()


def _at_tier(name: str, shape: tuple[int, ...], held: int, tier: int) -> tuple[int, ...]:
    """Convert a tensor's shape at tier `held` to `tier`. Each tier halves the FFN's width."""
    axis = matformer_prefix_dim(name) if len(shape) == 2 else None  # the name is untrusted
    if axis is None:
        return shape
    full_width = shape[axis] << held
    sizes = list(shape)
    sizes[axis] = max(1, full_width >> tier)
    return tuple(sizes)


def describe_blob(source: BlobSource, reasons: list[Reason]) -> Report:
    """Report a blob's header, if it is readable, and its tensors, if it is valid."""
    report: Report = {
        "source": source.name,
        "hash": source.compute_hash().hex(),
        "size_bytes": len(source.data),
        "chunks": count_chunks(len(source.data)),
        "valid": not reasons,
        "reasons": [{"flaw": reason.flaw.value, "detail": str(reason)} for reason in reasons],
    }
    try:
        view = read_layout(source.data)
    except BlobError:
        return report
    report["header"] = _describe_header(view.header)
    report["sections"] = [asdict(section) for section in view.header.sections]
    return report if reasons else {**report, **_describe_content(view)}


def describe_acceptance(history: UpdateHistory, index: RoundIndex, update: BlobHash) -> Report:
    """Report what a log says about an update of a round."""

    def describe_peer(peer: PeerId) -> Report:
        return {"peer": peer, "name": history.names.get(peer)}

    status, detail = history.find_status(index, update)
    report: Report = {
        "log": str(history.path),
        "status": status.value,
        "detail": detail,
        "commitment": None,
    }
    if (commitment := history.find_commitment(index, update)) is not None:
        report["commitment"] = {
            "height": commitment.height,
            "trainer": describe_peer(commitment.trainer),
            "attesters": [describe_peer(peer) for peer in commitment.attesters],
            "committee_size": commitment.committee_size,
        }
    return report


def describe_difference(first: Strips, second: Strips) -> Report:
    """Report the overlap and sign agreement of two updates, per tensor and in total."""
    overlaps = compare_updates(first, second)
    return {
        "tensors": [
            {"name": name, **_describe_overlap(overlap)} for name, overlap in overlaps.items()
        ],
        "total": _describe_overlap(sum(overlaps.values(), Overlap())),
    }


def blob_sheets(report: Report) -> Iterator[Sheet]:
    """Format the result of `describe_blob` as tables."""
    verdict = [("valid", "yes" if report["valid"] else "NO")]
    reasons = [("reason", reason["detail"]) for reason in report["reasons"]]
    about = [(name, str(report[name])) for name in ("source", "hash", "size_bytes", "chunks")]
    unchecked = [("not checked", what) for what in report.get("not_checked", ())]
    yield Sheet("blob", ("", ""), (*about, *verdict, *reasons, *unchecked))
    if "header" not in report:
        return
    fields = tuple((name, _show(value)) for name, value in report["header"].items())
    yield Sheet("header", ("", ""), fields)
    sections = tuple((each["name"], str(each["size_bytes"])) for each in report["sections"])
    yield Sheet("sections", ("section", ">bytes"), sections)
    for title in report.keys() & {"pieces", "stripes"}:
        parts = tuple((part["hash"], str(part["size_bytes"])) for part in report[title])
        yield Sheet(title, ("hash", ">bytes"), parts)
    if "targets" in report:
        numbers = tuple((name, _show(value)) for name, value in report["targets"].items())
        yield Sheet("targets", ("", ""), numbers)
    if "totals" in report:
        rows = tuple(_update_row(tensor) for tensor in report["tensors"])
        total = ("total", "", "", *_counts(report["totals"]))
        title = f"tensors, at {report['bits_per_parameter']:.2f} bits per parameter"
        yield Sheet(title, _UPDATE_COLUMNS, (*rows, total))
    elif "tensors" in report:
        yield Sheet("tensors", _DENSE_COLUMNS, tuple(map(_dense_row, report["tensors"])))


def acceptance_sheet(report: Report | None) -> Sheet:
    """Format the result of `describe_acceptance` as a table; None if no log was found."""
    if report is None:
        advice = "unknown without the run's log; give a peer's state directory with --home"
        return Sheet("acceptance", ("", ""), (("status", advice),))
    rows = [("log", report["log"]), ("status", report["status"]), ("detail", report["detail"])]
    commitment = report["commitment"]
    if commitment is None:
        rows.append(("commitment", "in none of this log's blocks, so its attesters are unknown"))
    else:
        trainer = name_peer(**commitment["trainer"])
        attesters = commitment["attesters"]
        count = f"{len(attesters)} of {commitment['committee_size']} committee members"
        rows.append(("commitment", f"signed by {trainer}, in block {commitment['height']}"))
        rows.append(("attested by", f"{count}, in that block"))
        rows += [("", name_peer(**attester)) for attester in attesters]
    return Sheet("acceptance", ("", ""), tuple(rows))


def difference_sheets(report: Report) -> Iterator[Sheet]:
    """Format the result of `describe_difference` as tables."""
    rows = [_overlap_row(tensor["name"], tensor) for tensor in report["tensors"]]
    total = _overlap_row("total", report["total"])
    yield Sheet("difference of A and B", _OVERLAP_COLUMNS, (*rows, total))


def describe_slice(name: str, shape: tuple[int, ...], tier: int) -> str:
    """Describe which rows or columns of the full tensor a tier's tensor covers."""
    dimension = matformer_prefix_dim(name)
    if not tier or dimension is None or len(shape) != 2:  # the name is untrusted
        return "all"
    size = shape[dimension]
    axis = "rows" if dimension == 0 else "columns"
    return f"{axis} :{size} of {size << tier}"


def _describe_header(header: BlobHeader) -> Report:
    batch = header.batch
    targets = header.targets_commitment
    return {
        "version": header.version,
        "kind": header.kind.name.lower(),
        "run_id": header.run_id.hex(),
        "epoch": header.epoch,
        "round": header.round,
        "batch": None if batch is None else [batch.start, batch.end],
        "producer": header.producer,
        "tier": header.tier,
        "schema_hash": header.schema_hash.hex(),
        # Only teacher targets state a codec here. An update's stripes each state their own.
        **({} if header.codec is None else {"codec": asdict(header.codec)}),
        **({} if targets is None else {"teacher_targets": targets.commitment.blob_hash.hex()}),
        "tokens": header.tokens,
        "loss": header.loss,
        "param_round": header.param_round,
        "previous": None if header.previous is None else header.previous.hex(),
        **({} if header.arithmetic is None else {"arithmetic": asdict(header.arithmetic)}),
        "payload_hash": header.payload_hash.hex(),
        "tensors": len(header.tensors),
        **({"shard_count": header.shard_count} if header.shard_count else {}),
        **({"shard": header.shard} if header.kind in STRIPED else {}),
    }


def _describe_content(view: BlobView) -> Report:
    if view.header.kind in STRIPED:
        parts = [(claimed, len(data)) for claimed, data in split_stripes(view)]
        return {"stripes": [{"hash": part.hex(), "size_bytes": size} for part, size in parts]}
    if view.header.shard_count:
        parts = [(entry.blob_hash, entry.size_bytes) for entry in read_index(view)]
        return {"pieces": [{"hash": part.hex(), "size_bytes": size} for part, size in parts]}
    if view.header.kind is BlobKind.TEACHER_TARGETS:
        return {"targets": asdict(summarise_targets(view))}
    if view.header.kind is not BlobKind.UPDATE:
        return _describe_dense(view)
    *rows, total = summarise_update(read_update_layout(view.header).shapes, decode_update(view))
    tensors = [
        {**asdict(row), "slice": describe_slice(row.name, row.shape, view.header.tier)}
        for row in rows
    ]
    bits = 8 * len(view.payload) / total.shape[0]
    return {"tensors": tensors, "totals": asdict(total), "bits_per_parameter": bits}


def _describe_dense(view: BlobView) -> Report:
    return {"tensors": [asdict(summary) for summary in summarise_dense(view)]}


def _describe_overlap(overlap: Overlap) -> Report:
    union = overlap.common + overlap.only_first + overlap.only_second
    return {
        **asdict(overlap),
        "overlap": overlap.common / union if union else 0.0,
        "agreement": overlap.same / overlap.common if overlap.common else 0.0,
    }


def _update_row(tensor: Report) -> tuple[str, ...]:
    return (tensor["name"], _shape(tensor["shape"]), tensor["slice"], *_counts(tensor))


def _counts(numbers: Report) -> tuple[str, ...]:
    """Format the numeric columns of a tensor row or the total row."""
    return (
        str(numbers["nonzero"]),
        f"{numbers['nonzero'] / math.prod(numbers['shape']):.2%}",
        str(numbers["positive"]),
        f"{numbers['norm']:.4g}",
    )


def _dense_row(tensor: Report) -> tuple[str, ...]:
    numbers = (tensor["least"], tensor["greatest"], tensor["norm"])
    about = (tensor["name"], _shape(tensor["shape"]), tensor["dtype"], str(tensor["size_bytes"]))
    return (*about, *(f"{number:.4g}" for number in numbers))


def _overlap_row(name: str, overlap: Report) -> tuple[str, ...]:
    counts = (overlap["common"], overlap["only_first"], overlap["only_second"])
    shares = (overlap["overlap"], overlap["agreement"])
    return (name, *map(str, counts), *(f"{share:.1%}" for share in shares))


def _shape(shape: Any) -> str:
    return "x".join(map(str, shape)) or "scalar"


def _show(value: Any) -> str:
    if value is None:
        return "none"
    if isinstance(value, float):
        return f"{value:.4g}"
    if isinstance(value, dict):
        return ", ".join(f"{key} {item}" for key, item in value.items())
    return str(value)
