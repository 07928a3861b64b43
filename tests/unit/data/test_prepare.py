"""Dataset preparation: the same output despite interruptions, and errors that name the damage."""

import random
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from psyche_p2p.common.errors import DataError, StorageError
from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.config import DataConfig, load_run_config
from psyche_p2p.data.load import load_samples
from psyche_p2p.data.prepare import preparation as module
from psyche_p2p.data.prepare.documents import Piece, find_sources
from psyche_p2p.data.prepare.encoders import ByteEncoder, load_encoder
from psyche_p2p.data.prepare.preparation import PREPARE_CHECKPOINT, Preparation, prepare
from psyche_p2p.data.tokens import find_bad_files, read_dataset_info, read_manifest
from tests.support.data.prepare_worker import BATCH_BYTES, FILE_BYTES, FastForwardClock
from tests.support.data.tokenizers_here import TEXT, write_tokenizer
from tests.support.paths import ROOT

NANO = ROOT / "configs" / "nano.toml"


def write_texts(folder: Path, count: int = 4, copies: int = 3000) -> Path:
    folder.mkdir()
    for number in range(count):
        words = random.Random(number).sample(TEXT.split(), 5)
        text = "".join(f"{line} {' '.join(words)} {TEXT}" for line in range(copies))
        (folder / f"{number}.txt").write_text(text)
    return folder


def bytes_plan(*paths: Path, file_bytes: int = 1 << 20) -> Preparation:
    return Preparation(find_sources(paths).sources, "text", ByteEncoder(), file_bytes)


def test_bytes_are_the_text_with_a_zero_after_each_file(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("äb")
    (tmp_path / "b.txt").write_text("")
    (tmp_path / "c.txt").write_text("c\n")
    manifest = prepare(bytes_plan(tmp_path), tmp_path / "out")
    tokens = np.fromfile(tmp_path / "out" / "shard-00000.bin", dtype="<u2")
    assert bytes(tokens.astype(np.uint8)) == "äb\0\0c\n\0".encode()
    info = read_dataset_info(tmp_path / "out")
    assert (info.tokens, info.documents, info.text_bytes) == (8, 3, 5)
    assert read_manifest(tmp_path / "out") == manifest


def test_files_match_the_tokenizers_own_output(tmp_path: Path) -> None:
    path = write_tokenizer(tmp_path / "tokenizer.json")
    folder = write_texts(tmp_path / "texts", copies=40)
    encoder = load_encoder(path, None)
    prepare(Preparation(find_sources([folder]).sources, "text", encoder), tmp_path / "out")
    tokens = np.fromfile(tmp_path / "out" / "shard-00000.bin", dtype="<u2")
    tokenizer = encoder._tokenizer
    expected: list[int] = []
    for number in range(4):
        expected += tokenizer.encode((folder / f"{number}.txt").read_text()).ids
        expected.append(tokenizer.token_to_id("<|endoftext|>"))
    assert tokens.tolist() == expected
    assert (tmp_path / "out" / "tokenizer.json").read_bytes() == path.read_bytes()


def test_prepared_files_load_with_the_same_manifest(tmp_path: Path) -> None:
    folder = write_texts(tmp_path / "texts", copies=300)
    manifest = prepare(bytes_plan(folder, file_bytes=30_000), tmp_path / "out")
    assert len(manifest.entries) > 3
    data = DataConfig(
        provider="tokens",
        files=("shard-*.bin",),
        manifest=manifest.digest.hex(),
        sequence_length=32,
    )
    config = load_run_config(NANO).model_copy(update={"data": data})
    samples = load_samples(config, tmp_path / "out")
    assert samples.manifest == manifest
    assert samples.train_samples(BatchInterval(0, 3)).shape == (3, 33)


class StoppingEncoder(ByteEncoder):
    """An encoder that raises KeyboardInterrupt after a number of batches."""

    def __init__(self, batches: int) -> None:
        self.left = batches

    def encode(self, pieces: Sequence[Piece]) -> np.ndarray:
        self.left -= 1
        if self.left < 0:
            raise KeyboardInterrupt
        return super().encode(pieces)


@pytest.mark.slow
@pytest.mark.parametrize("file_bytes", [70_000, 64 << 10, 1 << 20])
def test_interruption_anywhere_changes_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, file_bytes: int
) -> None:
    monkeypatch.setattr(module, "_BATCH_BYTES", 100_000)
    folder = write_texts(tmp_path / "texts", copies=1500)
    whole = prepare(bytes_plan(folder, file_bytes=file_bytes), tmp_path / "whole")
    for batches in (0, 1, 2, 5):
        out = tmp_path / str(batches)
        for _ in range(20):
            stopping = Preparation(
                find_sources([folder]).sources, "text", StoppingEncoder(batches), file_bytes
            )
            try:
                manifest = prepare(stopping, out, clock=FastForwardClock())
                break
            except KeyboardInterrupt:
                batches += 1
        assert manifest == whole
        assert sorted(path.name for path in out.iterdir()) == sorted(
            path.name for path in (tmp_path / "whole").iterdir()
        )
        assert list(find_bad_files(out, manifest, lambda _: None)) == []


@pytest.mark.slow
def test_resume_after_sigkill_gives_the_same_manifest(tmp_path: Path) -> None:
    tokenizer = write_tokenizer(tmp_path / "tokenizer.json")
    folder = write_texts(tmp_path / "texts", count=24, copies=140)
    command = [
        sys.executable,
        "-m",
        "tests.support.data.prepare_worker",
        str(tokenizer),
        str(folder),
    ]
    root = ROOT
    module_plan = Preparation(
        find_sources([folder]).sources, "text", load_encoder(tokenizer, None), FILE_BYTES
    )
    whole = prepare(module_plan, tmp_path / "whole")
    seed = random.randrange(1 << 30)
    lines_before_kill = random.Random(seed)
    began_at: list[int] = []
    kills = 0
    while True:
        # a line is printed before its checkpoint, so the first run waits until one surely exists
        wait_for = lines_before_kill.randint(1, 3) if kills else 3
        with subprocess.Popen(
            [*command, str(tmp_path / "out")],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            bufsize=1,
            cwd=root,
        ) as worker:
            assert worker.stdin is not None
            assert worker.stdout is not None
            lines: list[str] = []
            while len(lines) < wait_for and len((lines or [""])[-1]) < 20:
                lines.append(worker.stdout.readline())
                worker.stdin.write("\n")
            if kills < 6 and len(lines[-1]) < 20:
                time.sleep(lines_before_kill.random() / 100)  # at any moment of the next step
                worker.send_signal(signal.SIGKILL)
                kills += 1
                began_at.append(int(lines[0]))
                continue
            worker.stdin.close()
            lines += list(worker.stdout)
        assert worker.returncode == 0
        break
    assert kills >= 3, f"seed {seed}"
    assert began_at == sorted(began_at), f"seed {seed}"
    assert began_at[-1] >= BATCH_BYTES  # it resumed rather than restarted
    assert lines[-1].strip() == whole.digest.hex(), f"seed {seed}"
    assert list(find_bad_files(tmp_path / "out", whole, lambda _: None)) == []


def interrupted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> tuple[Path, Path]:
    monkeypatch.setattr(module, "_BATCH_BYTES", 100_000)
    folder, out = write_texts(tmp_path / "texts", copies=1500), tmp_path / "out"
    plan = Preparation(find_sources([folder]).sources, "text", StoppingEncoder(3), 150_000)
    with pytest.raises(KeyboardInterrupt):
        prepare(plan, out, clock=FastForwardClock())
    assert (out / PREPARE_CHECKPOINT).exists()
    return folder, out


@pytest.mark.slow
def test_damaged_file_is_named_before_resuming(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder, out = interrupted(tmp_path, monkeypatch)
    plan = bytes_plan(folder, file_bytes=150_000)
    file = out / "shard-00001.bin"
    data = file.read_bytes()
    file.write_bytes(data[:70_000] + b"\xff" + data[70_001:])
    with pytest.raises(DataError, match=r"shard-00001.bin is damaged: 1 of 3 blocks, the first"):
        prepare(plan, out)
    file.write_bytes(data[:-1])
    with pytest.raises(DataError, match=r"shard-00001.bin has 149999 bytes, the manifest says"):
        prepare(plan, out)
    file.unlink()
    with pytest.raises(DataError, match=r"shard-00001.bin is missing; start over.*--again"):
        prepare(plan, out)
    again = prepare(plan, out, again=True)
    assert again == prepare(plan, tmp_path / "fresh")


def test_half_written_part_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder, out = interrupted(tmp_path, monkeypatch)
    (part,) = out.glob("*.part")
    part.write_bytes(part.read_bytes()[:10])
    with pytest.raises(DataError, match=r"shard-\d+.bin.part has lost its last \d+ bytes"):
        prepare(bytes_plan(folder, file_bytes=150_000), out)


@pytest.mark.slow
def test_other_input_or_settings_are_not_mixed_in(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder, out = interrupted(tmp_path, monkeypatch)
    with pytest.raises(DataError, match="was started with other files"):
        prepare(bytes_plan(folder, file_bytes=160_000), out)
    (folder / "1.txt").write_text("changed")
    with pytest.raises(DataError, match="was started with other files"):
        prepare(bytes_plan(folder, file_bytes=150_000), out)
    finished = tmp_path / "finished"
    first = prepare(bytes_plan(folder), finished)
    assert prepare(bytes_plan(folder), finished) == first
    with pytest.raises(DataError, match="was prepared from other inputs"):
        prepare(bytes_plan(folder / "0.txt"), finished)
    (out / PREPARE_CHECKPOINT).write_text("{")
    with pytest.raises(DataError, match="is damaged; choose another --out"):
        prepare(bytes_plan(folder), out)


def test_concurrent_preparation_is_refused(tmp_path: Path) -> None:
    folder = write_texts(tmp_path / "texts", count=1, copies=10)
    with (
        module._locked(tmp_path / "out"),
        pytest.raises(StorageError, match="another process is preparing"),
    ):
        prepare(bytes_plan(folder), tmp_path / "out")


def test_text_that_is_not_utf8_is_named(tmp_path: Path) -> None:
    encoder = load_encoder(write_tokenizer(tmp_path / "tokenizer.json"), None)
    (tmp_path / "a.txt").write_text("good")
    (tmp_path / "b.txt").write_bytes("äöüß".encode() + b"\xff")
    sources = find_sources([tmp_path / "a.txt", tmp_path / "b.txt"]).sources
    with pytest.raises(DataError, match=r"b\.txt is not UTF-8: byte 8 after byte 0; convert it"):
        prepare(Preparation(sources, "text", encoder), tmp_path / "out")


def test_tokenizers_and_separators_that_do_not_fit_are_refused(tmp_path: Path) -> None:
    path = write_tokenizer(tmp_path / "tokenizer.json")
    assert load_encoder(path, None).separator == "<|endoftext|>"
    assert load_encoder(path, "").separator == ""
    with pytest.raises(
        DataError, match="has no token 'NOPE'; pass one of its tokens to --separator"
    ):
        load_encoder(path, "NOPE")
    for content in (b"{}", b"\xff", b"[1]", b"not json"):
        (tmp_path / "bad.json").write_bytes(content)
        with pytest.raises(DataError, match=r"bad\.json' is not a tokenizer"):
            load_encoder(tmp_path / "bad.json", None)
    with pytest.raises(StorageError, match="No such file"):
        load_encoder(tmp_path / "none.json", None)


def test_empty_input_is_refused(tmp_path: Path) -> None:
    (tmp_path / "a.jsonl").write_text("\n")
    with pytest.raises(DataError, match="the input contains no usable text"):
        prepare(bytes_plan(tmp_path / "a.jsonl"), tmp_path / "out")


@pytest.mark.slow
def test_limited_preparation_resumes_to_the_same_end_and_a_higher_limit_reads_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "_BATCH_BYTES", 100_000)
    plan = replace(bytes_plan(write_texts(tmp_path / "texts")), enough_tokens=500_000)
    out = tmp_path / "out"
    with pytest.raises(KeyboardInterrupt):
        prepare(replace(plan, encoder=StoppingEncoder(1)), out, clock=FastForwardClock())
    assert prepare(plan, out) == prepare(plan, tmp_path / "at once")
    assert read_dataset_info(out).is_truncated
    whole = replace(plan, enough_tokens=plan.size_bytes)
    assert prepare(whole, out) == prepare(replace(plan, enough_tokens=None), tmp_path / "all")
    assert not read_dataset_info(out).is_truncated
