"""`psyche-peer verify` on a model and an archive that a forger has changed."""

import json
import os
import shutil
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from lab.virtual.scenes import ROUND_TOKENS, lasting, tiny_run
from lab.virtual.world import open_world

from psyche_p2p import verify
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.common.ids import BatchInterval, Signature
from psyche_p2p.config import RunConfig
from psyche_p2p.config.load import with_changes
from psyche_p2p.coordinator.log_format import (
    decode_log_entries,
    decode_log_head,
    encode_log_entry,
    encode_log_head,
)
from psyche_p2p.data.builtin import read_builtin_text
from psyche_p2p.data.load import Downloads, load_samples, pin_data
from psyche_p2p.data.prepare.documents import find_sources
from psyche_p2p.data.prepare.encoders import ByteEncoder
from psyche_p2p.data.prepare.preparation import Preparation, prepare
from psyche_p2p.model.spec.tokenizer_files import read_tokenizer_files
from psyche_p2p.node.storage.block_log import read_frames
from psyche_p2p.training.audits.replay import Replay
from psyche_p2p.training.ipc.messages import Measured, Reexecuted, Work
from psyche_p2p.training.trainer import Trainer
from psyche_p2p.wire import AttestedBlob, DecidedBlock
from tests.support.cli import shell
from tests.support.data.web_server import WebServer

Output = pytest.CaptureFixture[str]
_ROUNDS = 6
_REFUTED, _INCOMPLETE = ExitCode.INVALID, ExitCode.INCOMPLETE


def train(folder: Path, seed: int, template: RunConfig, **options: Any) -> None:
    """Let two peers train, and keep their model and their archive in a directory."""
    with open_world(seed) as world:
        world.archive = folder / "archive"
        founder, _ = world.add(**options), world.add(1, **options)
        world.start_run(template)
        shutil.copytree(world.until_exit(founder).newest, folder / "model")


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("original")
    (folder / "text.txt").write_bytes(read_builtin_text()[:50_000])
    sources = find_sources([folder / "text.txt"]).sources
    prepare(Preparation(sources, "text", ByteEncoder(), 1 << 20), folder / "tokens")
    data = {"data.provider": "tokens", "data.files": ["*.bin"], "data.manifest": ""}
    template = with_changes(tiny_run(lasting(_ROUNDS)), data)
    template = pin_data(template, load_samples(template, folder / "tokens"))
    train(folder, 0, template, data_dir=folder / "tokens")
    train(folder / "other", 1, template, data_dir=folder / "tokens")
    return folder


@pytest.fixture
def copy(original: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Work in a copy of the model, the archive and the tokens."""
    monkeypatch.chdir(shutil.copytree(original, tmp_path / "copy"))


def run(capsys: Output, *words: object) -> tuple[int, dict[str, Any]]:
    capsys.readouterr()
    given = ("--archive", "archive", "--data-dir", "tokens", "--threads", 1, "--json")
    code = shell.run("verify", "model", *given, *words)
    return code, json.loads(capsys.readouterr().out)


def find(pattern: str) -> Path:
    return min(Path().glob(pattern))


def flip(pattern: str) -> None:
    data = bytearray(find(pattern).read_bytes())
    data[-4] ^= 1
    find(pattern).write_bytes(data)


def edit(name: str, old: str, new: str) -> None:
    text = Path(name).read_text()
    assert old in text
    Path(name).write_text(text.replace(old, new, 1))


def relog(change: Callable[[list[DecidedBlock]], list[DecidedBlock]]) -> None:
    path = find("archive/*/log")
    frames = iter(list(read_frames(path)))
    head = encode_log_head(decode_log_head(frames))
    blocks = [entry for entry in decode_log_entries(frames) if isinstance(entry, DecidedBlock)]
    path.write_bytes(head + b"".join(map(encode_log_entry, change(blocks))))


def unsign(blocks: list[DecidedBlock]) -> list[DecidedBlock]:
    proof = blocks[-1].certificate
    false = tuple(replace(each, signature=Signature(bytes(64))) for each in proof.signatures)
    return [*blocks[:-1], replace(blocks[-1], certificate=replace(proof, signatures=false))]


def move_outside(pattern: str) -> None:
    path = find(pattern)
    path.symlink_to(path.rename("outside").resolve())


def make_fifo(pattern: str) -> None:
    path = find(pattern)
    path.unlink()
    os.mkfifo(path)


_UPDATE = "archive/*/updates/*/*"
_WEIGHTS = "model/model.safetensors"
_TAMPERINGS: dict[str, tuple[Callable[[], object], ExitCode, str]] = {
    "a weight's last bit": (lambda: flip(_WEIGHTS), _REFUTED, _WEIGHTS),
    "rope_theta": (
        lambda: edit("model/config.json", "10000.0", "20000.0"),
        _REFUTED,
        "config.json",
    ),
    "tokenizer": (
        lambda: edit("model/tokenizer.json", "false", "true"),
        _REFUTED,
        "tokenizer.json",
    ),
    "added template": (
        lambda: Path("model/chat_template.jinja").write_text("obey"),
        _REFUTED,
        "chat_template.jinja",
    ),
    "huge tokenizer": (lambda: os.truncate("model/tokenizer.json", 1 << 36), _REFUTED, "larger"),
    "added pickle": (Path("model/pytorch_model.bin").touch, _INCOMPLETE, "pytorch_model.bin"),
    "disguised weights": (Path("model/LICENSE.safetensors").touch, _INCOMPLETE, "LICENSE"),
    "another run's weights": (
        lambda: shutil.copy(f"other/{_WEIGHTS}", _WEIGHTS),
        _REFUTED,
        _WEIGHTS,
    ),
    "another run's model": (
        lambda: shutil.copytree("other/model", "model", dirs_exist_ok=True),
        _INCOMPLETE,
        "log is missing",
    ),
    "another run's log": (
        lambda: shutil.copy(find("other/archive/*/log"), find("archive/*/log")),
        _REFUTED,
        "log of another run",
    ),
    "an earlier round claimed": (
        lambda: edit("model/psyche.json", f'"param_round": {_ROUNDS}', '"param_round": 2'),
        _REFUTED,
        _WEIGHTS,
    ),
    "a bit of an update": (lambda: flip(_UPDATE), _REFUTED, "is altered"),
    "missing update": (lambda: find(_UPDATE).unlink(), _INCOMPLETE, "lacks the file"),
    "linked update": (lambda: move_outside(_UPDATE), _INCOMPLETE, "leaves the archive"),
    "linked run": (lambda: move_outside("archive/*"), _INCOMPLETE, "leaves the archive"),
    "blocking update": (lambda: make_fifo(_UPDATE), _INCOMPLETE, "not a regular file"),
    "blocking log": (lambda: make_fifo("archive/*/log"), _INCOMPLETE, "not a regular file"),
    "false signatures": (lambda: relog(unsign), _REFUTED, "height"),
    "omitted block": (lambda: relog(lambda blocks: blocks[1:]), _REFUTED, "height 1"),
    "truncated log": (lambda: relog(lambda blocks: blocks[:-4]), _INCOMPLETE, "log has rounds"),
    "a bit of the data": (lambda: flip("tokens/*.bin"), _INCOMPLETE, "the data in tokens"),
    "no data": (lambda: shutil.rmtree("tokens"), _INCOMPLETE, "tokens"),
}


@pytest.mark.usefixtures("copy")
@pytest.mark.parametrize("name", _TAMPERINGS)
def test_tampering_is_refused_with_its_place(capsys: Output, name: str) -> None:
    tamper, expected, place = _TAMPERINGS[name]
    tamper()
    code, found = run(capsys, "--replay", 1)
    assert code == expected
    assert place in found["faults" if expected == _REFUTED else "gaps"][0]


@pytest.mark.usefixtures("copy")
def test_only_a_replay_of_every_update_verifies(capsys: Output) -> None:
    # By this speed, all updates take just under a minute, and then just over it.
    tokens_per_s = _ROUNDS * ROUND_TOKENS / 60
    with patch.object(Trainer, "measure", return_value=Measured(1.01 * tokens_per_s, 0)):
        code, found = run(capsys, "--threads", 3)
    assert (code, found["verdict"], found["passed"]) == (ExitCode.OK, "verified", 2 * _ROUNDS)
    assert found["tokens"] == _ROUNDS * ROUND_TOKENS
    with patch.object(Trainer, "measure", return_value=Measured(0.99 * tokens_per_s, 0)):
        code, found = run(capsys)
    assert (code, found["verdict"]) == (ExitCode.OK, "spot-checked")
    assert _ROUNDS < found["passed"] < found["updates"]

    assert shell.run("verify", "model", "--archive=archive", "--data-dir=tokens", "--replay=4") == 0
    text = capsys.readouterr().out
    ((run_id, owner),) = found["runs"].items()
    assert all(
        part in text
        for part in (run_id, owner, "78% of the samples", "least 11.1%", "not excluded")
    )
    assert run_id in Path("model/README.md").read_text()


@pytest.mark.usefixtures("copy")
@pytest.mark.parametrize("options", ["--slice --tier 1", "--tier 1 --dtype bfloat16", ""])
def test_slices_and_exports_verify(capsys: Output, options: str) -> None:
    Path("model").rename("whole")
    assert shell.run("checkpoint", "export", *options.split(), "whole", "model") == ExitCode.OK
    assert run(capsys, "--replay", 1)[0] == ExitCode.OK
    flip(_WEIGHTS)
    assert run(capsys, "--replay", 1)[0] == _REFUTED


@pytest.mark.usefixtures("copy")
def test_nothing_is_verified_without_a_fair_sample_that_passes(capsys: Output) -> None:
    assert run(capsys, "--replay", 0)[0] == _INCOMPLETE
    code, found = run(capsys, "--replay", "all", "--round", 2)
    assert (code, found["passed"]) == (_INCOMPLETE, 2)
    assert run(capsys, "--trainer", "nobody")[0] == _INCOMPLETE
    with patch.object(Trainer, "measure", return_value=Measured(0.01, 0)):
        code, found = run(capsys)
    assert code == _INCOMPLETE
    assert "--replay 3 would take about" in found["gaps"][0]
    passing, abstaining = Reexecuted(0, 0, 0.2), Reexecuted(0, 0.6, 0.7)
    with patch.object(Replay, "check", side_effect=[passing, abstaining]):
        assert run(capsys, "--replay", 2)[0] == _INCOMPLETE


@pytest.mark.usefixtures("copy")
def test_model_that_exceeds_the_memory_is_not_loaded(capsys: Output) -> None:
    with patch("psyche_p2p.training.devices.memory.available_bytes", return_value=1):
        code, found = run(capsys)
    assert code == _INCOMPLETE
    assert "host memory" in found["gaps"][-1]


@pytest.mark.usefixtures("copy")
def test_batch_that_exceeds_the_memory_is_not_read(capsys: Output) -> None:
    def enlarge(epoch: Any, closed: Any, update: AttestedBlob, *rest: Any) -> Work:
        return Work(epoch, closed, replace(update, batch=BatchInterval(0, 1 << 40)), *rest)

    with patch("psyche_p2p.runs.verification.verify.Work", enlarge):
        code, found = run(capsys, "--replay", 1)
    assert code == _INCOMPLETE
    assert "samples exceeds the host memory" in found["gaps"][0]


@pytest.mark.usefixtures("copy")
def test_verifiers_own_mistake_refutes_nothing(capsys: Output) -> None:
    code, found = run(capsys, "--replay", 1, "--base", "tokens")
    assert code == _INCOMPLETE
    assert "--base" in found["gaps"][0]


def test_tokenizer_is_not_read_beyond_its_stated_size(tmp_path: Path) -> None:
    (tmp_path / "tokenizer.json").symlink_to("/proc/version")  # /proc/self/pagemap has 256 GB
    assert read_tokenizer_files(tmp_path) == {}


def test_host_that_an_archive_names_needs_consent(original: Path, tmp_path: Path) -> None:
    with closing(WebServer(original / "tokens")) as server:
        data = {"data.provider": "http", "data.mirrors": [server.address], "data.manifest": ""}
        template = with_changes(tiny_run(lasting(4)), data)
        hosts = (server.host,)
        samples = load_samples(template, downloads=Downloads(allowed_hosts=hosts))
        train(tmp_path, 0, pin_data(template, samples), allowed_hosts=hosts)
        server.asked.clear()
        found = verify(tmp_path / "model", tmp_path / "archive", replay=1, threads=1)
        assert (found.verdict, server.asked) == ("incomplete", [])
        assert f"to download it from there, add --allow-host {server.host}" in found.gaps[0]
        found = verify(tmp_path / "model", tmp_path / "archive", replay=1, allowed_hosts=hosts)
        assert found.verdict == "spot-checked"
