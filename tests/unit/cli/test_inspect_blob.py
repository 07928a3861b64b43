"""`psyche-peer inspect blob`: output and exit codes, on a terminal and in a pipe."""

import io
import json
import re
import subprocess
import sys
import tracemalloc
from contextlib import redirect_stdout
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from psyche_p2p.blobs import BlobStore, SealedBlob, list_tensors, seal_dense
from psyche_p2p.blobs.layout import draft_header, seal_blob
from psyche_p2p.blobs.shards import SALT, Shard, encode_stripes, seal_piece, seal_sum
from psyche_p2p.cli.inspection.blob import inspect_blob
from psyche_p2p.cli.terminal import Sheet, print_sheets
from psyche_p2p.codec import BLOCK, Quantized, VectorLayout, cut_stripes
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.common.ids import Tier
from psyche_p2p.config import ModelConfig
from psyche_p2p.model.spec.schema import model_schema, schema_hash
from psyche_p2p.wire import BlobKind
from tests.support.blobs.builders import (
    BITS,
    MODEL,
    ORIGIN,
    SHARED,
    make_large,
    make_parameters,
    make_stripes,
    make_targets,
    make_tiny_update,
    make_update,
    seal_stripes,
)
from tests.support.cli import shell

Output = pytest.CaptureFixture[str]


inspect = partial(shell.run, "inspect", "blob")


def inspect_json(capsys: Output, *arguments: object) -> tuple[int, Any]:
    code = inspect(*arguments, "--json")
    return code, json.loads(capsys.readouterr().out)


def save(folder: Path, name: str, sealed: SealedBlob) -> Path:
    path = folder / name
    path.write_bytes(sealed.to_bytes())
    return path


def test_an_update_is_shown_tensor_by_tensor(tmp_path: Path, capsys: Output) -> None:
    sealed = make_update(origin=replace(ORIGIN, tier=Tier(1)))
    assert inspect(save(tmp_path, "a", sealed)) == ExitCode.OK
    text = capsys.readouterr().out
    for expected in (
        sealed.blob_hash.hex(),
        "yes",
        "gate_proj",
        "32x32",
        "rows :32 of 64",
        "total",
    ):
        assert expected in text
    assert "\x1b" not in text
    assert "│" not in text


def test_json_holds_the_full_report(tmp_path: Path, capsys: Output) -> None:
    sealed = make_update()
    code, report = inspect_json(capsys, save(tmp_path, "a", sealed))
    assert code == ExitCode.OK
    assert report["hash"] == sealed.blob_hash.hex()
    assert (report["valid"], report["reasons"]) == (True, [])
    assert report["header"]["producer"] == ORIGIN.producer
    assert report["header"]["batch"] == [64, 68]
    assert [section["name"] for section in report["sections"]] == ["table", "stripes", "salt"]
    assert all(0 < tensor["positive"] < tensor["nonzero"] for tensor in report["tensors"])
    assert report["totals"]["nonzero"] == sum(tensor["nonzero"] for tensor in report["tensors"])
    assert report["totals"]["norm"] == pytest.approx(0.5, rel=0.03)
    assert 4 < report["bits_per_parameter"] < 4.5


def test_an_index_lists_its_pieces_and_a_piece_its_stripes(tmp_path: Path, capsys: Output) -> None:
    index, pieces = seal_stripes(make_stripes(shards=2), shards=2)
    code, report = inspect_json(capsys, save(tmp_path, "index", index))
    assert (code, [each["hash"] for each in report["pieces"]]) == (
        0,
        [piece.blob_hash.hex() for piece in pieces],
    )
    code, report = inspect_json(capsys, save(tmp_path, "piece", pieces[1]))
    assert (code, report["header"]["shard"]) == (0, 1)
    assert sum(each["size_bytes"] for each in report["stripes"]) == len(pieces[1].pieces[2])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shape", "tier", "stripes", "reason"),
    [
        ((1 << 16, 1 << 10), 0, 128, ""),
        ((1, 1 << 26), 0, 1, "too many to decode"),
        ((1 << 26, 1), 7, 1, "do not have 1 stripes"),
    ],
    ids=["many zeros", "one huge row", "millions of stripes"],
)
def test_small_blob_of_a_huge_update_takes_little_memory(
    tmp_path: Path, capsys: Output, shape: tuple[int, int], tier: Tier, stripes: int, reason: str
) -> None:
    blocks, tensors = (1 << 26) // BLOCK // stripes, list_tensors({"a.mlp.up_proj.weight": shape})
    zeros = Quantized(1, np.zeros(blocks, np.uint8), np.zeros((blocks, BLOCK), np.int8)).encode()
    draft = draft_header(BlobKind.UPDATE, replace(ORIGIN, tier=tier), tensors, max_tier=tier)
    path = save(tmp_path, "a", seal_blob(draft, [*encode_stripes([zeros] * stripes), (SALT, b"")]))
    tracemalloc.start()
    _, report = inspect_json(capsys, path)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 32 << 20
    assert report["valid"] == (not reason)
    assert reason in str(report["reasons"])


def test_targets_are_shown(tmp_path: Path, capsys: Output) -> None:
    path = save(tmp_path, "a", make_targets())
    assert inspect(path) == ExitCode.OK
    shown = capsys.readouterr().out
    assert "bytes_per_token" in shown
    _, report = inspect_json(capsys, path)
    targets = report["targets"]
    assert [targets[name] for name in ("samples", "positions", "top_k")] == [4, 16, 5]
    # less than ten bits an index, one byte a logit, and two for their sum
    assert targets["bytes_per_token"] < 13
    assert 0 < targets["least_mass"] <= targets["mean_mass"] < 1
    assert targets["bytes_per_token"] == pytest.approx(5 * targets["bits_per_index"] / 8 + 5 + 2)


def test_dense_tensors_are_shown(tmp_path: Path, capsys: Output) -> None:
    sealed = make_parameters()
    path = save(tmp_path, "a", sealed)
    assert inspect(path) == ExitCode.OK
    assert sealed.header.tensors[0].name in capsys.readouterr().out
    _, report = inspect_json(capsys, path)
    assert [tensor["name"] for tensor in report["tensors"]] == [
        tensor.name for tensor in sealed.header.tensors
    ]
    assert "totals" not in report


def test_an_invalid_blob_has_reasons_and_its_own_exit_code(tmp_path: Path, capsys: Output) -> None:
    data = bytearray(make_update().to_bytes())
    data[-1] ^= 1
    path = tmp_path / "bad"
    path.write_bytes(data)
    assert inspect(path) == ExitCode.INVALID
    text = capsys.readouterr().out
    assert "NO" in text
    assert "payload_hash: the sections are not what the header's hash says" in text
    assert "header:" in text
    code, report = inspect_json(capsys, path)
    assert (code, report["valid"], report["reasons"][0]["flaw"]) == (11, False, "payload_hash")
    path.write_bytes(data[:40])
    assert inspect(path) == ExitCode.INVALID
    assert "header:" not in capsys.readouterr().out
    path.write_bytes(b"")
    assert inspect(path) == ExitCode.INVALID


def test_a_hash_is_found_in_any_store_below(tmp_path: Path, capsys: Output) -> None:
    sealed = make_update()
    BlobStore.open(tmp_path / "peer1" / "runs" / "0123" / "store", 1 << 20)
    store = BlobStore.open(tmp_path / "peer2" / "runs" / "0123" / "store", 1 << 20)
    store.add(sealed)
    digits = sealed.blob_hash.hex()[:8]
    for where in (tmp_path, store.folders.root):
        code, report = inspect_json(capsys, digits, "--home", where)
        assert (code, report["hash"]) == (0, sealed.blob_hash.hex())
    path = store.folders.blob(sealed.blob_hash)
    path.chmod(0o644)
    path.write_bytes(make_update(1).to_bytes())
    assert inspect(digits, "--home", tmp_path) == ExitCode.INVALID
    assert "has other content" in capsys.readouterr().out


def make_small_blob(kind: str) -> SealedBlob:
    """Return a blob of about a kilobyte or less."""
    if kind == "update":
        return make_tiny_update()
    if kind == "teacher_targets":
        return make_targets(tokens=1, k=1)
    if kind == "parameters":
        return seal_dense(BlobKind[kind.upper()], SHARED, {"norm": np.ones(2, np.float32)})
    if kind == "index":
        return seal_stripes(make_stripes(shards=2), shards=2)[0]
    zeros = Quantized(BITS, np.zeros(1, np.uint8), np.zeros((1, BLOCK), np.int8))
    shard = Shard(0, 2, list(cut_stripes({0: VectorLayout.of({"a": (2, 4)})})))
    seal = seal_piece if kind == "piece" else seal_sum
    return seal(SHARED, shard, [zeros.encode()])


@pytest.mark.slow
@pytest.mark.ci_cases("update")
@pytest.mark.parametrize("kind", ["index", *(kind.name.lower() for kind in BlobKind)])
def test_every_flipped_bit_of_a_stored_blob_is_an_error(tmp_path: Path, kind: str) -> None:
    sealed = make_small_blob(kind)
    path = save(tmp_path, sealed.blob_hash.hex(), sealed)
    arguments = [str(path), "--json", "--home", str(tmp_path)]

    def inspect_file() -> int:
        with redirect_stdout(io.StringIO()):
            code: int = inspect_blob.main(arguments, standalone_mode=False)
        return code

    assert inspect_file() == ExitCode.OK
    intact = path.read_bytes()
    for bit in range(8 * len(intact)):
        damaged = bytearray(intact)
        damaged[bit // 8] ^= 1 << bit % 8
        path.write_bytes(damaged)
        assert inspect_file() == ExitCode.INVALID, f"bit {bit}"


def test_what_was_not_checked_is_listed(tmp_path: Path, capsys: Output) -> None:
    sealed = make_tiny_update()
    assert inspect(save(tmp_path, "renamed", sealed)) == ExitCode.OK
    assert re.search("not checked.*header is undamaged", capsys.readouterr().out)
    _, report = inspect_json(capsys, save(tmp_path, sealed.blob_hash.hex(), sealed))
    (unchecked,) = report["not_checked"]
    assert "fits the model" in unchecked
    _, report = inspect_json(capsys, save(tmp_path, "index", make_small_blob("index")))
    assert "pieces" in report["not_checked"][-1]


def test_missing_blob_is_a_one_line_error(tmp_path: Path, capsys: Output) -> None:
    store = BlobStore.open(tmp_path, 1 << 24)
    sealed = make_large(1 << 20)
    partial = store.receive(sealed.manifest)
    assert partial is not None
    partial.close()
    for argument, told in (
        ("nothing.blob", "there is no file 'nothing.blob'"),
        ("abcd", "there is no file 'abcd'"),
        ("00" * 32, "no store in"),
        (sealed.blob_hash.hex()[:10], "is not complete"),
        (str(tmp_path), "is not a regular file"),
    ):
        assert inspect(argument, "--home", tmp_path) == ExitCode.STORAGE
        error = capsys.readouterr().err
        assert told in error
        assert len(error.splitlines()) == 1


def test_ambiguous_hash_prefix_is_refused(tmp_path: Path, capsys: Output) -> None:
    store = BlobStore.open(tmp_path, 1 << 20)
    folder = store.folders.blobs / "ab"
    folder.mkdir()
    for end in "01":
        (folder / ("ab" * 31 + "a" + end)).write_bytes(b"x")
    assert inspect("ababab", "--home", tmp_path) == ExitCode.STORAGE
    assert "2 blobs begin with ababab; give more digits" in capsys.readouterr().err


def test_two_updates_are_compared(tmp_path: Path, capsys: Output) -> None:
    a, b = (save(tmp_path, str(seed), make_update(seed)) for seed in (1, 2))
    assert inspect("--diff", a, b) == ExitCode.OK
    assert "agreement" in capsys.readouterr().out
    code, report = inspect_json(capsys, "--diff", a, a)
    assert code == ExitCode.OK
    assert (report["total"]["overlap"], report["total"]["agreement"]) == (1, 1)
    code, report = inspect_json(capsys, "--diff", a, b)
    assert 0 < report["total"]["overlap"] < 1
    assert report["total"]["common"] == sum(each["common"] for each in report["tensors"])
    bad = tmp_path / "bad"
    bad.write_bytes(b"junk")
    assert inspect("--diff", a, bad) == ExitCode.INVALID


def update_of_model(model: ModelConfig, tier: Tier) -> SealedBlob:
    origin = replace(ORIGIN, tier=tier, schema_hash=schema_hash(model_schema(model)))
    return make_update(origin=origin, model=model)


def test_invalid_arguments_are_usage_errors(tmp_path: Path, capsys: Output) -> None:
    path = save(tmp_path, "a", make_update())
    parameters = save(tmp_path, "p", make_parameters())
    for arguments in (
        [path, "--diff", path, path],
        ["--diff", path, parameters],
        ["--diff", path, save(tmp_path, "other", update_of_model(MODEL, Tier(0)))],
    ):
        assert inspect(*arguments) == ExitCode.USAGE, arguments
    assert inspect("--help") == ExitCode.OK
    shown = capsys.readouterr().out
    assert shown.startswith("Usage: psyche-peer inspect blob ")
    assert "Examples:" in shown


@pytest.mark.slow
def test_command_runs_as_a_subprocess(tmp_path: Path) -> None:
    path = save(tmp_path, "a", make_update())
    command = [sys.executable, "-m", "psyche_p2p.cli", "inspect", "blob", str(path)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    assert "valid" in result.stdout


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_tables_are_drawn_in_a_terminal_and_plain_in_a_pipe() -> None:
    sheet = Sheet("things", ("name", ">size"), (("[red]a", "5"), ("bb", "1000")))
    pipe, terminal = io.StringIO(), Terminal()
    print_sheets([sheet, sheet], pipe)
    plain = "things:\n  name    size\n  [red]a     5\n  bb      1000\n"
    assert pipe.getvalue() == f"{plain}\n{plain}"
    print_sheets([sheet], terminal)
    assert "[red]a" in terminal.getvalue()
    assert "┃" in terminal.getvalue() or "|" in terminal.getvalue()
