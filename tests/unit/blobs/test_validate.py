"""Validation of untrusted blobs: every kind of defect is refused with its reason."""

import re
import tracemalloc
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from psyche_p2p.blobs import (
    Expectation,
    Flaw,
    SealedBlob,
    read_dense,
    read_layout,
    seal_dense,
    validate_blob,
)
from psyche_p2p.blobs.layout import seal_blob
from psyche_p2p.blobs.manifest import Buffer
from psyche_p2p.cli.inspection.blob_report import BlobSource, validate_source
from psyche_p2p.common.ids import (
    BatchInterval,
    BlobHash,
    EpochIndex,
    Helper,
    RoundIndex,
    RunId,
    SchemaHash,
    Tier,
)
from psyche_p2p.common.version import PROTOCOL_VERSION
from psyche_p2p.wire import BlobKind, CodecParameters, Section, TensorEntry, encode, encode_frame
from tests.support.blobs.builders import (
    MAX_BYTES,
    ORIGIN,
    SHARED,
    STRANGER,
    expect,
    make_parameters,
    make_targets,
    make_update,
)

Maker = Callable[[], SealedBlob]
MAKERS: dict[str, Maker] = {
    "update": make_update,
    "targets": make_targets,
    "parameters": make_parameters,
}
ANYTHING = Expectation.of_anything(MAX_BYTES)
ANOTHER_HASH = bytes(range(32))


def resealed(sealed: SealedBlob, sections: dict[str, bytes] | None = None, **change: Any) -> bytes:
    """The blob with another header and other sections, all hashes and sizes made to fit."""
    parts = dict(zip(names(sealed), map(bytes, sealed.pieces[1:]), strict=True))
    header = replace(sealed.header, **change)
    return seal_blob(header, list((parts | (sections or {})).items())).to_bytes()


def with_header(sealed: SealedBlob, **change: Any) -> bytes:
    """The blob with a header that says something else about the same sections."""
    header = encode(replace(sealed.header, **change))
    return encode_frame(header) + b"".join(sealed.pieces[1:])


def names(sealed: SealedBlob) -> list[str]:
    return [section.name for section in sealed.header.sections]


def flaws(data: Buffer, expected: Expectation) -> set[Flaw]:
    return {reason.flaw for reason in validate_blob(data, expected)}


def details(data: Buffer, expected: Expectation) -> str:
    return "; ".join(map(str, validate_blob(data, expected)))


@pytest.mark.parametrize("kind", MAKERS)
def test_an_honest_blob_is_accepted(kind: str) -> None:
    sealed = MAKERS[kind]()
    assert validate_blob(sealed.to_bytes(), expect(sealed)) == []
    assert validate_blob(memoryview(sealed.to_bytes()), ANYTHING) == []


def test_dense_round_trip() -> None:
    tensors: dict[str, Any] = {
        "b": np.arange(6, dtype=np.float32).reshape(2, 3),
        "a": np.array(3, np.uint8),
        "c": np.asfortranarray(np.arange(4, dtype=np.uint16).reshape(2, 2)),
    }
    sealed = seal_dense(BlobKind.PARAMETERS, SHARED, tensors)
    found = read_dense(read_layout(sealed.to_bytes()))
    assert list(found) == ["a", "b", "c"]
    for name, array in tensors.items():
        assert found[name].dtype == array.dtype
        np.testing.assert_array_equal(found[name], array)


def test_equal_parameters_give_identical_blobs() -> None:
    assert make_parameters(3).blob_hash == make_parameters(3).blob_hash
    assert make_parameters(3).blob_hash != make_parameters(4).blob_hash


ANOTHER: dict[str, Any] = {
    "run_id": RunId(ANOTHER_HASH),
    "epoch": EpochIndex(2),
    "round": RoundIndex(8),
    "batch": BatchInterval(0, 4),
    "producer": STRANGER,
    "tier": Tier(1),
    "schema_hash": SchemaHash(ANOTHER_HASH),
    "codec": CodecParameters("top_k", "compact", 16, 9),
    "tokens": 1,
    "payload_hash": BlobHash(ANOTHER_HASH),
    "kind": BlobKind.TEACHER_TARGETS,
}


@pytest.mark.parametrize("field", ANOTHER)
def test_a_blob_made_for_something_else_is_refused(field: str) -> None:
    sealed = make_update()
    expected = replace(expect(sealed), **{field: ANOTHER[field]})
    reasons = validate_blob(sealed.to_bytes(), expected)
    assert [reason.flaw for reason in reasons] == [Flaw.UNEXPECTED]
    assert field in str(reasons[0])


def test_all_mismatches_are_reported_together() -> None:
    sealed = make_update()
    data = with_header(sealed, round=RoundIndex(9), producer=STRANGER, run_id=RunId(ANOTHER_HASH))
    problems = details(data, expect(sealed))
    assert "round 9, expected 7" in problems
    assert f"producer {STRANGER}, expected" in problems
    assert f"run_id {ANOTHER_HASH.hex()}, expected {ORIGIN.run_id.hex()}" in problems


def test_another_tiers_tensors_are_refused() -> None:
    sealed = make_update(origin=replace(ORIGIN, tier=Tier(1)))
    problems = details(sealed.to_bytes(), expect(make_update()))
    assert "tier 1, expected 0" in problems
    assert "mlp.down_proj.weight' (32, 32)" in problems


def test_helper_mode_must_be_that_of_the_slot() -> None:
    helper = Helper(50)
    plain, helped = make_update(), make_update(origin=replace(ORIGIN, helper=helper))
    assert not flaws(helped.to_bytes(), replace(expect(helped), helper=helper))
    assert "expected None" in details(helped.to_bytes(), expect(plain))
    assert "helper None" in details(plain.to_bytes(), replace(expect(plain), helper=helper))


def test_too_large_is_refused_unread() -> None:
    sealed = make_update()
    data = sealed.to_bytes()
    tight = replace(expect(sealed), max_bytes=len(data) - 1)
    assert flaws(data, tight) == {Flaw.SIZE}
    assert flaws(b"", tight) == {Flaw.SIZE}


@pytest.mark.slow
def test_a_header_longer_than_that_of_any_such_blob_is_not_read() -> None:
    """Parsing a malicious header can take far more time and memory than its size suggests."""
    sealed = make_update()
    more = tuple(TensorEntry(f"{number:0100}", (1,), "float32") for number in range(2500))
    data = with_header(sealed, tensors=more)
    expected = expect(sealed)
    allowed = f"at most {expected.most_header_bytes} are allowed"
    assert re.fullmatch(rf"layout: a header of \d+ bytes, {allowed}", details(data, expected))
    assert expected.most_header_bytes < 20_000
    assert not flaws(data, replace(expected, tensors=more))


@pytest.mark.parametrize("kind", MAKERS)
def test_sections_that_are_not_the_headers_are_refused(kind: str) -> None:
    sealed = MAKERS[kind]()
    data = bytearray(sealed.to_bytes())
    data[-1] ^= 1
    assert flaws(data, expect(sealed)) == {Flaw.PAYLOAD_HASH}


@pytest.mark.parametrize("kind", MAKERS)
def test_a_kind_without_what_it_needs_is_refused(kind: str) -> None:
    sealed = MAKERS[kind]()
    is_shared = sealed.header.batch is None
    wrong = {
        "batch": ORIGIN.batch if is_shared else None,
        "producer": ORIGIN.producer if is_shared else None,
        "codec": None if "targets" in kind else CodecParameters("top_k", "compact", 16, 8),
    }
    problems = details(with_header(sealed, **wrong), ANYTHING)
    for name in wrong:
        assert f"a {name}" in problems
    assert flaws(with_header(sealed, version=PROTOCOL_VERSION + 1), ANYTHING) == {Flaw.LAYOUT}
    assert flaws(with_header(sealed, tier=Tier(8)), ANYTHING) == {Flaw.HEADER}


@pytest.mark.parametrize("kind", MAKERS)
def test_only_updates_and_targets_carry_replay_fields(kind: str) -> None:
    sealed, is_update = MAKERS[kind](), "update" in kind
    problems = details(
        with_header(sealed, param_round=3, previous=BlobHash(ANOTHER_HASH)), ANYTHING
    )
    assert ("may not have a param_round" not in problems) == (is_update or "targets" in kind)
    assert ("may not have a previous" not in problems) == is_update
    later = sealed.header.round + 1
    assert "is after round" in details(with_header(sealed, param_round=later), ANYTHING)


def test_tensors_that_repeat_or_overlap_are_refused() -> None:
    for sealed in (make_update(), make_parameters()):
        first, *rest = sealed.header.tensors
        assert "2 times" in details(with_header(sealed, tensors=(first, first, *rest)), ANYTHING)
        assert "sorted" in details(with_header(sealed, tensors=(*rest, first)), ANYTHING)
        assert "no tensors" in details(with_header(sealed, tensors=()), ANYTHING)
        section = sealed.header.sections[0]
        twice = (section, section, *sealed.header.sections[2:])
        assert validate_blob(with_header(sealed, sections=twice), ANYTHING) != []


@pytest.mark.parametrize("by", [-1, 1, 2**40, 2**62])
def test_sections_that_claim_more_or_less_than_there_is_are_refused(by: int) -> None:
    for make in MAKERS.values():
        sealed = make()
        first, second, *rest = sealed.header.sections
        forged = (Section(first.name, first.size_bytes + by), second, *rest)
        assert "bytes declared" in details(with_header(sealed, sections=forged), ANYTHING)
        moved = (
            Section(first.name, first.size_bytes + 1),
            Section(second.name, second.size_bytes - 1),
        )
        assert flaws(with_header(sealed, sections=(*moved, *rest)), ANYTHING) == {Flaw.CONTENT}


ABSURD_SHAPES = [(2**62, 2**62), (2**40,), (0, 5), (1,) * 5000, (2**62,) * 3000, (3, 2**31)]


@pytest.mark.slow
@pytest.mark.parametrize("shape", ABSURD_SHAPES, ids=lambda shape: f"{shape!r:.20}")
@pytest.mark.parametrize("kind", MAKERS)
def test_absurd_counts_take_no_memory(kind: str, shape: tuple[int, ...]) -> None:
    sealed = MAKERS[kind]()
    first, *rest = sealed.header.tensors
    data = with_header(sealed, tensors=(replace(first, shape=shape), *rest))
    tracemalloc.start()
    reasons = validate_source(BlobSource("", memoryview(data), None), ANYTHING)
    assert {reason.flaw for reason in reasons} == {Flaw.CONTENT}
    assert len("".join(map(str, reasons))) < 1000
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 4 << 20


@pytest.mark.parametrize(
    ("entry", "reason"),
    [
        (TensorEntry("w", (2**21, 2**20), "float32"), "more than 1099511627776 parameters"),
        (TensorEntry("w", (2,) * 6, "float32"), "is no parameter"),
        (TensorEntry("w", (64, 64), "float16"), "are not float32 parameters"),
    ],
)
def test_an_update_of_other_parameters_than_it_says_is_refused(
    entry: TensorEntry, reason: str
) -> None:
    assert reason in details(with_header(make_update(), tensors=(entry,)), ANYTHING)


@pytest.mark.parametrize("value", [np.nan, np.inf, -np.inf])
def test_non_finite_values_are_refused(value: float) -> None:
    parameters = {"w": np.array([1, value, 2], np.float32)}
    sealed = seal_dense(BlobKind.PARAMETERS, SHARED, parameters)
    assert "w holds a value that is not finite" in details(sealed.to_bytes(), ANYTHING)


def test_invalid_targets_are_refused() -> None:
    good = make_targets()
    codec, tensors = good.header.codec, good.header.tensors
    assert codec is not None

    def problems_of(data: bytes) -> str:
        return details(data, ANYTHING)

    assert problems_of(good.to_bytes()) == ""
    assert "the batch has 5" in problems_of(with_header(good, batch=BatchInterval(0, 5)))
    for change, reason in (
        ({"name": "dct"}, "targets written as 'dct compact'"),
        ({"payload": "signs"}, "targets written as 'top_k signs'"),
        ({"top_k": 6}, "with 6 logits a token"),
        ({"top_k": 0}, "0 logits of a vocabulary of 300"),
        ({"chunk_size": 4}, "5 logits of a vocabulary of 4"),
    ):
        assert reason in problems_of(with_header(good, codec=replace(codec, **change))), change
    other = (replace(tensors[0], dtype="uint16"), *tensors[1:])
    assert "not those of teacher targets" in problems_of(with_header(good, tensors=other))
    assert "not those of teacher targets" in problems_of(with_header(good, tensors=tensors[:2]))
    assert "claim" in problems_of(resealed(good, {"logsumexp": bytes(128)}))
    codes = bytes(good.pieces[2])
    assert "relative to" in problems_of(resealed(good, {"logits": bytes([9] * len(codes))}))
    assert "bytes of logits" in problems_of(resealed(good, {"logits": codes[:-1]}))
    assert "zstd" in problems_of(resealed(good, {"indices": bytes(good.pieces[1])[:-1]}))
