"""Random damage: nothing raises, nothing damaged is accepted, memory stays in proportion."""

import json
import os
import subprocess
import sys
import tracemalloc
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import zstandard
from hypothesis import given
from hypothesis import strategies as st

from psyche_p2p.blobs import (
    BlobError,
    SealedBlob,
    read_layout,
    read_teacher_targets,
    validate_blob,
)
from psyche_p2p.blobs.shards import encode_stripes, map_stripes
from psyche_p2p.blobs.update import check_update_values
from psyche_p2p.cli.inspection.blob_report import (
    BlobSource,
    blob_sheets,
    describe_blob,
    validate_source,
)
from psyche_p2p.codec import TopLogits, encode_top_logits
from psyche_p2p.common.ids import Tier
from psyche_p2p.config import OptimizerConfig
from psyche_p2p.optim.aggregation import PeerUpdate, WeightedMean
from psyche_p2p.optim.optimizer import Step
from psyche_p2p.optim.replica import Replica
from psyche_p2p.training.ipc.rounds import list_shards
from psyche_p2p.wire import BlobHeader, CodecParameters, Section, TensorEntry, encode, encode_frame
from tests.support.blobs.builders import (
    BITS,
    MODEL,
    VOCAB_SIZE,
    expect,
    make_large,
    make_stripes,
    make_targets,
    make_update,
    seal_stripes,
)
from tests.unit.blobs.test_validate import ANYTHING, MAKERS, names, resealed


@given(st.data())
def test_no_change_of_a_few_bytes_is_accepted(data: st.DataObject) -> None:
    sealed = data.draw(st.sampled_from(list(MAKERS.values())))()
    blob = bytearray(sealed.to_bytes())
    for _ in range(data.draw(st.integers(1, 3))):
        blob[data.draw(st.integers(0, len(blob) - 1))] ^= data.draw(st.integers(1, 255))
    if blob != sealed.to_bytes() and not validate_blob(blob, expect(sealed)):
        # the loss is self-reported, and covered only by the blob hash
        view = read_layout(blob)
        assert replace(view.header, loss=sealed.header.loss) == sealed.header
        assert bytes(view.payload) == b"".join(sealed.pieces[1:])


@given(st.data())
def test_no_part_of_a_blob_is_accepted(data: st.DataObject) -> None:
    sealed = data.draw(st.sampled_from(list(MAKERS.values())))()
    blob = sealed.to_bytes()
    cut = data.draw(st.integers(0, len(blob) - 1))
    assert validate_blob(blob[:cut], expect(sealed)) != []
    assert validate_blob(blob[cut:] if cut else b"", expect(sealed)) != []
    assert validate_blob(blob + blob[: cut + 1], expect(sealed)) != []


def with_damaged_section(sealed: SealedBlob, data: st.DataObject) -> bytes:
    """The blob with a few other bytes in one section, and all hashes made to fit."""
    parts = dict(zip(names(sealed), map(bytes, sealed.pieces[1:]), strict=True))
    name = data.draw(st.sampled_from(sorted(parts)))
    changed = bytearray(parts[name])
    begin = data.draw(st.integers(0, len(changed)))
    end = data.draw(st.integers(begin, min(begin + 8, len(changed))))
    changed[begin:end] = data.draw(st.binary(max_size=8))
    return resealed(sealed, {name: bytes(changed)})


def inspect(blob: bytes) -> None:
    """Do all that `inspect-blob` does with a blob."""
    source = BlobSource("", memoryview(blob), None)
    report = describe_blob(source, validate_source(source, ANYTHING))
    json.dumps(report, allow_nan=False)
    assert list(blob_sheets(report))


@pytest.mark.slow
@given(st.data())
def test_sections_of_any_bytes_raise_nothing(data: st.DataObject) -> None:
    """The hashes are made to fit, so that the bytes reach the decoders."""
    index, pieces = seal_stripes(make_stripes(shards=2), shards=2)
    inspect(with_damaged_section(data.draw(st.sampled_from([make_update(), index, *pieces])), data))


@pytest.mark.slow
@given(st.data())
def test_update_with_any_tiers_and_shapes_can_be_inspected(data: st.DataObject) -> None:
    sealed, tiers = make_update(), st.integers(0, 7)
    sizes = st.sampled_from([1, 2, 3, 32, 64, 4097, 1 << 20])
    tensors = list(sealed.header.tensors)
    place, shape = (
        data.draw(st.integers(0, len(tensors) - 1)),
        data.draw(st.lists(sizes, max_size=3)),
    )
    tensors[place] = replace(tensors[place], shape=tuple(shape))
    held = tuple(data.draw(st.sampled_from([tensors, [tensors[place]], sealed.header.tensors])))
    inspect(resealed(sealed, tensors=held, tier=data.draw(tiers), max_tier=data.draw(tiers)))


@pytest.mark.slow
@given(st.data())
def test_every_accepted_update_can_be_applied(data: st.DataObject) -> None:
    """Otherwise one malicious update in a block would stop every honest trainer for good."""
    (whole,), encoded = list_shards(MODEL, 1), bytearray(make_stripes()[0].encode())
    begin = data.draw(st.integers(0, 80) | st.integers(0, len(encoded)))
    encoded[begin : begin + data.draw(st.integers(0, 2))] = data.draw(st.binary(max_size=2))
    view = read_layout(resealed(make_update(), dict(encode_stripes([bytes(encoded)]))))
    try:
        check_update_values(view, whole, BITS, 1.0)
    except BlobError:
        return
    mean = WeightedMean(MODEL, [PeerUpdate(Tier(0), map_stripes(view, whole))])
    means = [(stripe, mean.compute(stripe, Tier(0))) for stripe in whole.stripes]
    assert np.linalg.norm(means[0][1]) <= 1.0
    replica = Replica(OptimizerConfig(name="adamw"), MODEL, Tier(0), sequence_length=1)
    replica.step(means, Step(1.0))
    assert all(np.abs(weights).max() < 1.001 for weights in replica.weights.values())


@pytest.mark.slow
@given(st.data())
def test_sections_of_targets_of_any_bytes_raise_nothing(data: st.DataObject) -> None:
    sealed = make_targets()
    blob = with_damaged_section(sealed, data)
    if not validate_blob(blob, replace(expect(sealed), payload_hash=None)):
        top = read_teacher_targets(read_layout(blob))
        flat = TopLogits(
            top.indices.reshape(-1, 5), top.logits.reshape(-1, 5), top.logsumexp.reshape(-1)
        )
        again = encode_top_logits(flat)
        indices, logits, logsumexp, *_ = map(bytes, read_layout(blob).sections())
        assert zstandard.decompress(again["indices"]) == zstandard.decompress(indices)
        assert (again["logits"], again["logsumexp"]) == (logits, logsumexp)
        assert top.indices.max() < VOCAB_SIZE


texts = st.text(max_size=8)
counts = st.one_of(st.integers(0, 5), st.integers(0, 2**63 - 1))
small_counts = st.one_of(st.integers(0, 70), st.integers(0, 2**32 - 1))
entries = st.builds(
    TensorEntry,
    texts,
    st.lists(counts, max_size=4).map(tuple),
    st.sampled_from(["float32", "uint16", "float16", "object"]),
)
headers = st.builds(
    replace,
    st.sampled_from([make().header for make in MAKERS.values()]),
    tensors=st.lists(entries, max_size=4).map(tuple),
    sections=st.lists(
        st.builds(
            Section, st.sampled_from(["table", "stripes", "salt", "pieces", "indices", "w"]), counts
        ),
        max_size=5,
    ).map(tuple),
    codec=st.none()
    | st.builds(
        CodecParameters,
        st.sampled_from(["none", "top_k"]),
        st.sampled_from(["signs", "compact"]),
        small_counts,
        small_counts,
    ),
    loss=st.floats(allow_nan=False, allow_infinity=False),
)


@pytest.mark.slow
@given(headers, st.binary(max_size=64), st.booleans())
def test_any_header_before_any_bytes_raises_nothing(
    header: BlobHeader, payload: bytes, fitting: bool
) -> None:
    if fitting and header.sections:
        *rest, last = (Section(section.name, 0) for section in header.sections)
        header = replace(header, sections=(*rest, Section(last.name, len(payload))))
    try:
        encoded = encode(header)
    except ValueError:
        return  # text that may not be sent
    inspect(encode_frame(encoded) + payload)


@given(st.binary(max_size=300))
def test_any_bytes_raise_nothing(data: bytes) -> None:
    assert validate_blob(data, ANYTHING) != []


def test_checking_a_large_blob_takes_little_memory() -> None:
    data = make_large(12 << 20).to_bytes()
    tracemalloc.start()
    assert validate_blob(data, ANYTHING) == []
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 4 << 20


@pytest.mark.slow
def test_a_blob_of_the_largest_size_is_checked_in_a_small_process(tmp_path: Path) -> None:
    """The file is mapped, so that its size counts as well; beyond it next to nothing is used."""
    size = 96 << 20
    sealed, path = make_large(size), tmp_path / "blob"
    path.write_bytes(sealed.to_bytes())
    assert validate_in_child(path, size + (16 << 20)) == "[]"


def validate_in_child(path: Path, extra_bytes: int) -> str:
    """Run `validate_blob` in a subprocess with a memory limit."""
    script = f"""
import mmap, resource
from pathlib import Path
from psyche_p2p.blobs import Expectation, validate_blob
pages = int(Path("/proc/self/statm").read_text().split()[0])
limit = pages * resource.getpagesize() + {extra_bytes}
resource.setrlimit(resource.RLIMIT_AS, (limit, limit))
with open({str(path)!r}, "rb") as file:
    data = memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
print(validate_blob(data, Expectation.of_anything(1 << 30)))
"""
    environment = {**os.environ, "OPENBLAS_NUM_THREADS": "1"}
    command = [sys.executable, "-c", script]
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    return result.stdout.strip() or result.stderr
