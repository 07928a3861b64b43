"""Damaged and hostile checkpoints: a one-line error that names the file, in bounded memory."""

import json
import os
import struct
import time
import tracemalloc
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import torch
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from safetensors.torch import load_file, save_file

from psyche_p2p.common.errors import ModelError, PsycheError
from psyche_p2p.common.ids import Tier
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.checkpoint.safetensors import MAX_HEADER_BYTES, read_header
from psyche_p2p.model.checkpoint.writer import WriteOptions, write_checkpoint
from psyche_p2p.model.nn.transformer import initial_state
from tests.support.model.configs import tiny_config

CONFIG = tiny_config()
GATE = "model.layers.0.mlp.gate_proj.weight"
NORM = "model.norm.weight"


def make(tmp_path: Path, max_file_bytes: int = 1 << 30) -> Path:
    """Write a valid checkpoint without a manifest, so that only structural checks apply."""
    folder = tmp_path / "c"
    options = WriteOptions(max_file_bytes=max_file_bytes)
    write_checkpoint(folder, CONFIG, initial_state(CONFIG, 1), options=options)
    (folder / "psyche.json").unlink()
    return folder


def change_tensors(folder: Path, change: Callable[[dict[str, torch.Tensor]], object]) -> None:
    tensors = load_file(folder / "model.safetensors")
    change(tensors)
    save_file(tensors, folder / "model.safetensors")


def change_json(path: Path, change: Callable[[dict[str, Any]], object]) -> None:
    values = json.loads(path.read_text())
    change(values)
    path.write_text(json.dumps(values))


def load(folder: Path) -> None:
    open_checkpoint(folder).read_state()


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda t: t.pop(NORM), rf"tensor '{NORM}' is missing from '.*c'"),
        (lambda t: t.pop(GATE), rf"tensor '{GATE}' is missing"),
        (
            lambda t: t.update(extra=torch.ones(3)),
            r"tensor 'extra' in '.*model.safetensors' is not part",
        ),
        (
            lambda t: t.update({NORM: torch.ones(33)}),
            rf"tensor '{NORM}' in '.*model.safetensors' has shape \[33\] instead of \[32\]",
        ),
        (
            lambda t: t.update({GATE: torch.ones(48, 32)}),
            rf"tensor '{GATE}' in '.*model.safetensors' has 48 FFN neurons, "
            "which matches no tier of 64",
        ),
        (
            lambda t: t[NORM].fill_(float("nan")),
            rf"tensor '{NORM}' in '.*model.safetensors' holds 32 values that are not finite",
        ),
        (
            lambda t: t[GATE].view(-1)[-1:].fill_(float("inf")),
            rf"tensor '{GATE}' in '.*model.safetensors' holds 1 values that are not finite",
        ),
        (
            lambda t: t.update({NORM: torch.ones(32, dtype=torch.int64)}),
            rf"tensor '{NORM}' has type 'I64'; known: F32, F16, BF16",
        ),
    ],
)
def test_wrong_tensors_are_refused(tmp_path: Path, change: Any, message: str) -> None:
    folder = make(tmp_path)
    change_tensors(folder, change)
    with pytest.raises(ModelError, match=message):
        load(folder)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "message"),
    [
        (
            lambda c: c.update(matformer_tier=1),
            rf"claims tier 1 \(32 FFN neurons\), but tensor '{GATE}' in '.*' has 64: tier 0",
        ),
        (
            lambda c: c.update(intermediate_size=32),
            rf"claims intermediate_size 32, but tensor '{GATE}' in '.*' has 64 FFN neurons",
        ),
        (
            lambda c: c.update(matformer_base_intermediate_size=96),
            rf"tensor '{GATE}' in '.*' has 64 FFN neurons, which matches no tier of 96",
        ),
        (lambda c: c.update(matformer_tier=99), "matformer_tier must be a tier from 0 to 7"),
        (lambda c: c.update(matformer_tier="0"), "matformer_tier must be a tier"),
        (lambda c: c.update(matformer_tier=True), "matformer_tier must be a tier"),
        (lambda c: c.pop("hidden_size"), "'hidden_size' is missing"),
        (lambda c: c.update(hidden_size=-1), "hidden_size must be a positive integer"),
        (lambda c: c.update(vocab_size=1 << 40), "vocab_size: Input should be less than"),
        (lambda c: c.update(num_hidden_layers=10**9), "num_layers: Input should be less than"),
        (lambda c: c.update(num_hidden_layers=3), "layers.2.* is missing"),
        (lambda c: c.update(model_type="bert"), "model_type is 'bert', not 'llama'"),
        (lambda c: c.update(model_type="qwen3"), "model_type is 'qwen3', not 'llama'"),
        (lambda c: c.update(hidden_act="gelu"), "hidden_act 'gelu' is not one of"),
        (lambda c: c.update(rope_scaling={"factor": 2}), "rope_scaling is not supported"),
        (lambda c: c.update(use_sliding_window=True), "use_sliding_window is not supported"),
        (lambda c: c.update(rope_parameters={"rope_type": "yarn"}), "rope_parameters of another"),
        (lambda c: c.update(head_dim=16), "head_dim 16 times 4 heads is not hidden_size 32"),
        (lambda c: c.update(num_key_value_heads=3), "must divide"),
        (lambda c: c.update(attention_bias=True), "must be equal"),
    ],
)
def test_inconsistent_config_is_refused(tmp_path: Path, change: Any, message: str) -> None:
    folder = make(tmp_path)
    change_json(folder / "config.json", change)
    with pytest.raises(ModelError, match=message):
        load(folder)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "message"),
    [
        (
            lambda i: i["weight_map"].update({NORM: "model-00001-of-00006.safetensors"}),
            rf"holds tensor '{NORM}', which .*index.json places in 'model-00001",
        ),
        (lambda i: i["weight_map"].pop(NORM), rf"holds tensor '{NORM}', which .* in 'None'"),
        (
            lambda i: i["weight_map"].update(ghost="model-00001-of-00006.safetensors"),
            "places tensor 'ghost' in 'model-00001-of-00006.safetensors', which does not hold it",
        ),
        (
            lambda i: i["weight_map"].update(ghost="../../etc/x.safetensors"),
            "names '../../etc/x.safetensors', which is not a weights file",
        ),
        (lambda i: i["weight_map"].update(ghost=7), "names '7', which is not a weights file"),
        (lambda i: i["weight_map"].update(ghost="no.safetensors"), "which does not exist"),
        (lambda i: i["metadata"].update(total_size=1), "claims 1 bytes of tensors"),
        (lambda i: i.pop("weight_map"), "has no weight_map"),
    ],
)
def test_inconsistent_index_is_refused(tmp_path: Path, change: Any, message: str) -> None:
    folder = make(tmp_path, max_file_bytes=20_000)
    assert (folder / "model-00006-of-00006.safetensors").exists()
    change_json(folder / "model.safetensors.index.json", change)
    with pytest.raises(ModelError, match=message):
        load(folder)


def write_file(path: Path, header: Any, data: bytes = b"", length: int | None = None) -> Path:
    raw = header if isinstance(header, bytes) else json.dumps(header).encode()
    path.write_bytes(struct.pack("<Q", len(raw) if length is None else length) + raw + data)
    return path


def entry(**changes: Any) -> dict[str, Any]:
    return {"t": {"dtype": "F32", "shape": [2], "data_offsets": [0, 8], **changes}}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("header", "data", "length", "message"),
    [
        (entry(), b"12345678", 10 << 30, "claims 10737418240 bytes of a file of"),
        (entry(), b"12345678", (1 << 64) - 1, "claims 18446744073709551615 bytes"),
        (entry(), b"1234567", None, "file not fully covered"),
        (entry(), b"123456789", None, "file not fully covered"),
        (entry(shape=[3]), b"12345678", None, "invalid shape, data type, or offset"),
        (entry(shape=[-2]), b"12345678", None, "expected usize"),
        (entry(shape=[True, 2]), b"12345678", None, "expected usize"),
        (entry(shape=[1] * 8 + [2]), b"12345678", None, "implausible shape"),
        (entry(shape=[0, 1 << 63], data_offsets=[0, 0]), b"", None, "implausible shape"),
        (entry(shape=[1 << 47, 1 << 47]), b"", None, "overflow computing buffer size"),
        (entry(data_offsets=[8, 0]), b"12345678", None, "invalid offset for tensor `t`"),
        (entry(data_offsets=[4, 12]), b"123456789012", None, "invalid offset for tensor `t`"),
        (entry(dtype="I32"), b"12345678", None, "has type 'I32'"),
        (entry(dtype="\n\x1b" * 1000), b"12345678", None, "unknown variant"),
        (entry(dtype={"F32": None}), b"12345678", None, "malformed entry"),
        ({"t": ["F32", [2], [0, 8]]}, b"12345678", None, "malformed entry"),
        (entry(more=1), b"12345678", None, "malformed entry"),
        (
            {**entry(), "u": {"dtype": "F32", "shape": [1], "data_offsets": [4, 8]}},
            b"12345678",
            None,
            "invalid offset for tensor `u`",
        ),
        ({"t": 5}, b"", None, "malformed entry"),
        (b'{"t": 1, "t": 2}', b"", None, "the key 't' appears twice"),
        (b"[" * 100_000, b"", None, "is not JSON"),
        (b"\xff\xfe", b"", None, "is not JSON"),
        (b"[]", b"", None, "does not hold a JSON object"),
        (b'{"t": NaN}', b"", None, "NaN is not a number"),
    ],
)
def test_malformed_header_is_refused(
    tmp_path: Path, header: Any, data: bytes, length: int | None, message: str
) -> None:
    with pytest.raises(ModelError, match=message) as caught:
        read_header(write_file(tmp_path / "m.safetensors", header, data, length))
    assert "m.safetensors" in str(caught.value)
    assert str(caught.value).isprintable()
    assert len(str(caught.value)) < 1000


@pytest.mark.parametrize("make_file", [os.mkfifo, lambda path: path.symlink_to("/dev/zero")])
def test_special_file_is_refused_without_blocking(tmp_path: Path, make_file: Any) -> None:
    make_file(tmp_path / "m.safetensors")
    with pytest.raises(ModelError, match="not a regular file"):
        read_header(tmp_path / "m.safetensors")


def test_file_truncated_after_opening_is_a_model_error(tmp_path: Path) -> None:
    """With a memory-mapped file this would be a SIGBUS."""
    checkpoint = open_checkpoint(make(tmp_path))
    os.truncate(checkpoint.folder / "model.safetensors", 100)
    with pytest.raises(ModelError, match=r"model.safetensors"):
        checkpoint.read_state()


def test_files_are_closed_with_their_checkpoint(tmp_path: Path) -> None:
    folder = make(tmp_path, max_file_bytes=20_000)
    before = set(Path("/dev/fd").iterdir())
    state = open_checkpoint(folder).read_state(Tier(1))
    assert set(Path("/dev/fd").iterdir()) <= before
    assert all(tensor.untyped_storage().nbytes() == tensor.nbytes for tensor in state.values())


@pytest.mark.slow
def test_duplicate_among_200_000_keys_is_found_in_linear_time(tmp_path: Path) -> None:
    """A quadratic search would take minutes on a hostile checkpoint."""
    pairs = ",".join(f'"{number}":0' for number in (*range(200_000), 199_999))
    began = time.process_time()
    with pytest.raises(ModelError, match="the key '199999' appears twice"):
        read_header(write_file(tmp_path / "m.safetensors", f"{{{pairs}}}".encode(), b"", None))
    assert time.process_time() - began < 6


def test_empty_file_is_refused(tmp_path: Path) -> None:
    (tmp_path / "m.safetensors").write_bytes(b"")
    with pytest.raises(ModelError, match="ends inside its header"):
        read_header(tmp_path / "m.safetensors")


def test_oversized_header_is_refused_without_being_read(tmp_path: Path) -> None:
    path = tmp_path / "m.safetensors"
    with path.open("wb") as file:
        file.write(struct.pack("<Q", 10 << 30))
        file.truncate(11 << 30)  # sparse: takes no disk
    tracemalloc.start()
    try:
        with pytest.raises(ModelError, match="claims 10737418240 bytes"):
            read_header(path)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < MAX_HEADER_BYTES


@pytest.mark.parametrize("size", [0, 7, 100, -1000, -1])
def test_truncated_file_is_refused(tmp_path: Path, size: int) -> None:
    folder = make(tmp_path)
    path = folder / "model.safetensors"
    os.truncate(path, size if size >= 0 else path.stat().st_size + size)
    with pytest.raises(ModelError, match=r"model.safetensors"):
        load(folder)


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("config.json", "is not a checkpoint: it has no config.json"),
        ("model.safetensors", "holds neither model.safetensors nor"),
    ],
)
def test_missing_file_is_named(tmp_path: Path, name: str, message: str) -> None:
    folder = make(tmp_path)
    (folder / name).unlink()
    with pytest.raises(ModelError, match=message):
        load(folder)


def test_pickle_checkpoint_is_never_loaded(tmp_path: Path) -> None:
    folder = make(tmp_path)
    (folder / "model.safetensors").unlink()
    torch.save(initial_state(CONFIG, 1), folder / "pytorch_model.bin")
    with pytest.raises(ModelError, match="holds neither"):
        load(folder)


@pytest.mark.parametrize("name", ["config.json", "model.safetensors", "generation_config.json"])
def test_one_flipped_bit_is_noticed_by_hash(tmp_path: Path, name: str) -> None:
    folder = tmp_path / "c"
    write_checkpoint(folder, CONFIG, initial_state(CONFIG, 1))
    data = bytearray((folder / name).read_bytes())
    position = len(data) - 4 if name == "model.safetensors" else data.index(b":") + 1
    data[position] ^= 1 if name == "model.safetensors" else 0x20 ^ 0x09  # a blank to a tab
    (folder / name).write_bytes(data)
    with pytest.raises(
        ModelError, match=f"{name}' has changed since it was written: its hash differs"
    ):
        open_checkpoint(folder)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda m: m.update(format=2), "has format 2, not 1"),
        (lambda m: m["files"].pop("model.safetensors"), "is not in psyche.json"),
        (lambda m: m["files"].update(gone=m["files"]["config.json"]), "gone' is missing"),
        (lambda m: m["files"].update({"../x": {}}), "is not the name of a file"),
        (lambda m: m["files"]["config.json"].update(size_bytes=3), "bytes, 3 were written"),
        (lambda m: m["files"]["config.json"].update(size_bytes=-3), "has no sensible size"),
        (lambda m: m["files"]["config.json"].update(blake3="00"), "a hash has 32 bytes"),
        (lambda m: m.update(files=[]), "is not a checkpoint's manifest"),
        (lambda m: m.pop("param_root"), "is not a checkpoint's manifest"),
        (lambda m: m.update(param_root=3), "is not a checkpoint's manifest"),
    ],
)
def test_damaged_manifest_is_refused(tmp_path: Path, change: Any, message: str) -> None:
    folder = tmp_path / "c"
    write_checkpoint(folder, CONFIG, initial_state(CONFIG, 1))
    change_json(folder / "psyche.json", change)
    with pytest.raises(ModelError, match=message):
        open_checkpoint(folder)


@pytest.mark.slow
@settings(suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow])
@given(data=st.data())
def test_any_damage_is_a_readable_error_or_harmless(tmp_path: Path, data: st.DataObject) -> None:
    folder = tmp_path / "fuzzed"
    if not folder.exists():
        write_checkpoint(folder, CONFIG, initial_state(CONFIG, 1))
        (folder / "psyche.json").unlink()
    name = data.draw(st.sampled_from(["config.json", "model.safetensors"]))
    original = (folder / name).read_bytes()
    damaged = bytearray(original)
    reach = min(len(original), 4000)
    for _ in range(data.draw(st.integers(1, 4))):
        damaged[data.draw(st.integers(0, reach - 1))] = data.draw(st.integers(0, 255))
    (folder / name).write_bytes(damaged)
    with suppress(PsycheError):  # any other exception is a bug
        load(folder)
    (folder / name).write_bytes(original)
