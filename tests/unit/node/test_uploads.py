"""Checkpoint uploads through huggingface_hub, against a local fake hub."""

import asyncio
import logging
from asyncio.subprocess import PIPE
from collections.abc import Iterator
from itertools import chain, repeat
from pathlib import Path

import pytest

from psyche_p2p.common.events import CheckpointUploaded, Event
from psyche_p2p.common.ids import RoundIndex
from psyche_p2p.node.jobs.uploads import Uploader
from tests.support.node.stand_in_hub import TOKEN, StandInHub, stand_in_hub

LIMIT_S = 120.0


@pytest.fixture
def hub(monkeypatch: pytest.MonkeyPatch) -> Iterator[StandInHub]:
    with stand_in_hub() as server:
        monkeypatch.setenv("HF_ENDPOINT", server.url)
        monkeypatch.setenv("HF_TOKEN", TOKEN)
        monkeypatch.setenv("HF_HUB_DISABLE_XET", "1")  # a protocol of its own, and compiled
        yield server


def write_folder(path: Path, word: str) -> Path:
    path.mkdir()
    (path / "config.json").write_text(f'{{"word": "{word}"}}')
    (path / "model.safetensors").write_bytes(word.encode() * 1000)
    return path


def upload(work: dict[int, Path]) -> list[Event]:
    """Offer these checkpoints in quick succession, and return the uploader's events."""
    emitted: list[Event] = []

    async def main() -> None:
        uploader = Uploader("me/model", emitted.append, first_backoff_s=0.01)
        task = asyncio.create_task(uploader.run())
        for rounds, folder in work.items():
            uploader.offer(folder, RoundIndex(rounds))
        await uploader.drain(asyncio.Event())
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    asyncio.run(asyncio.wait_for(main(), LIMIT_S))
    return emitted


@pytest.mark.slow
def test_a_checkpoint_becomes_a_commit_of_a_private_repository(
    tmp_path: Path, hub: StandInHub
) -> None:
    folder = write_folder(tmp_path / "round-00000016", "sixteen")
    assert upload({16: folder}) == [CheckpointUploaded(16, f"{1:040x}")]
    wanted = hub.repos["me/model"]
    assert wanted.get("visibility") == "private" or wanted.get("private") is True
    files = {path.name: path.read_bytes() for path in folder.iterdir()}
    assert hub.commits == [("after 16 rounds", files)]
    assert [path.name for path in tmp_path.iterdir()] == [folder.name]  # nothing is left over


@pytest.mark.slow
def test_only_the_newest_waiting_checkpoint_is_uploaded(tmp_path: Path, hub: StandInHub) -> None:
    hub.refusals = 1
    work = {n: write_folder(tmp_path / f"round-{n:08}", f"of {n}") for n in (8, 16)}
    assert upload(work) == [CheckpointUploaded(16, f"{1:040x}")]
    assert [message for message, _ in hub.commits] == ["after 16 rounds"]


class RecordingHandler(logging.Handler):
    """A log handler that records and signals each record."""

    def __init__(self) -> None:
        super().__init__()
        self.records: list[str] = []
        self.has_record = asyncio.Event()

    def emit(self, record: logging.LogRecord) -> None:
        self.records.append(str(record.__dict__))
        self.has_record.set()


@pytest.mark.slow
def test_refusal_is_logged_with_its_reason_and_stop_does_not_wait(
    tmp_path: Path, hub: StandInHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HF_TOKEN", "hf_a_strangers")
    folder = write_folder(tmp_path / "round-00000008", "eight")
    handler = RecordingHandler()
    logger = logging.getLogger("psyche_p2p.node.jobs.uploads")

    async def main() -> None:
        stop = asyncio.Event()
        uploader = Uploader("me/model", lambda _: None)
        task = asyncio.create_task(uploader.run())
        uploader.offer(folder, RoundIndex(8))
        await handler.has_record.wait()
        stop.set()
        await uploader.drain(stop)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    logger.addHandler(handler)
    try:
        asyncio.run(asyncio.wait_for(main(), LIMIT_S))
    finally:
        logger.removeHandler(handler)
    assert "Invalid username or password" in handler.records[0]
    assert hub.commits == []
    assert [path.name for path in tmp_path.iterdir()] == [folder.name]


def test_hung_upload_is_retried(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    commands = chain([["sleep", "1000"]], repeat(["echo", "done"]))  # which may time out too

    async def start(*_: object) -> asyncio.subprocess.Process:
        return await asyncio.create_subprocess_exec(*next(commands), stdout=PIPE, stderr=PIPE)

    monkeypatch.setattr(Uploader, "_start", start)
    monkeypatch.setattr("psyche_p2p.node.jobs.uploads.UPLOAD_TIMEOUT_S", 1.0)
    folder = write_folder(tmp_path / "round-00000008", "eight")
    assert upload({8: folder}) == [CheckpointUploaded(8, "done")]
