"""Real trainer processes, and their restart after a crash."""

import asyncio
import os
import sys
from collections.abc import Awaitable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Self, cast

import pytest

from psyche_p2p.common.errors import DataError, ExitCode, ModelError, ResourceError
from psyche_p2p.common.files import FileStamp, stamp_file
from psyche_p2p.common.ids import RoundIndex
from psyche_p2p.common.log import current_activity
from psyche_p2p.config import load_run_config
from psyche_p2p.coordinator.state.schedule import learning_rate_to_bits
from psyche_p2p.node.jobs import trainer_client as trainer_module
from psyche_p2p.node.jobs.trainer_client import (
    TrainerClient,
    TrainerFailed,
    TrainerLost,
    TrainerProcess,
)
from psyche_p2p.training.ipc.messages import (
    Computed,
    Evaluate,
    Evaluated,
    Failed,
    Progressed,
    Ready,
    Reexecute,
    Reexecuted,
    Setup,
    TrainerEvent,
    Work,
)
from tests.support.net.real import until
from tests.support.paths import ROOT, SUPPORT
from tests.support.training.messages import make_ready
from tests.support.training.teams import make_setup

CONFIG = load_run_config(ROOT / "configs" / "nano.toml")
BITS = learning_rate_to_bits(2e-3)
STAND_IN = SUPPORT / "node" / "brief_trainer.py"


def setup_in(folder: Path, tier: int = 0) -> Setup:
    return make_setup(folder, CONFIG, tier, micro_batch=2)


async def result_of(trainer: TrainerProcess) -> TrainerEvent:
    while isinstance(event := await trainer.receive(), Progressed | Computed):
        pass
    return event


# Restarts: also if the replacement dies, but only a limited number of times


def trainer_with(folder: Path, fates: Sequence[str]) -> TrainerClient:
    """Create a client whose processes meet these fates in turn; the last one repeats."""
    (folder / "fates").write_text("\n".join(fates))
    command = (sys.executable, str(STAND_IN), str(folder / "fates"))
    return TrainerClient(partial(TrainerProcess, command), setup_in(folder))


@pytest.mark.slow
async def test_trainer_process_starts_before_its_setup_is_known(tmp_path: Path) -> None:
    fates = tmp_path / "fates"
    fates.write_text("lives\nhas loaded")

    async def has_loaded() -> bool:
        return fates.read_text() == "has loaded"

    command = (sys.executable, str(STAND_IN), str(fates))
    async with TrainerClient(partial(TrainerProcess, command)) as trainer:
        await until(has_loaded)
        assert trainer.ready is None
        trainer.set_up(setup_in(tmp_path))
        assert (await trainer.started()).device == "cpu"


@pytest.mark.slow
def test_a_trainer_that_dies_while_it_starts_is_replaced_again(tmp_path: Path) -> None:
    async def play() -> None:
        fates = ["dies when asked", "dies before it is ready", "lives"]
        async with trainer_with(tmp_path, fates) as trainer:
            await trainer.started()
            with pytest.raises(TrainerLost):
                await trainer.ask(Evaluate(1))
            assert await trainer.ask(Evaluate(1)) == Evaluated((), ())
            assert trainer.restarts == 1

    asyncio.run(play())


@pytest.mark.slow
def test_loading_and_commands_are_shown_as_activities(tmp_path: Path) -> None:
    async def shown_during(work: Awaitable[object]) -> str:
        task = asyncio.ensure_future(work)
        await asyncio.sleep(0)  # the task runs until it waits for the trainer
        running = current_activity()
        await task
        assert current_activity() is None
        return "" if running is None else running.what

    async def play() -> None:
        async with trainer_with(tmp_path, ["lives"]) as trainer:
            assert await shown_during(trainer.started()) == "loading the model and the data"
            assert await shown_during(trainer.ask(Evaluate(1))) == "evaluating on held-out data"

    asyncio.run(play())


@pytest.mark.slow
def test_restart_waits_for_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trainer_module, "_WAIT_S", 0.01)

    async def play() -> None:
        fates = ["dies when asked", *["has too little memory"] * 6, "lives"]
        async with trainer_with(tmp_path, fates) as trainer:
            await trainer.started()
            with pytest.raises(TrainerLost):
                await trainer.ask(Evaluate(1))
            assert await trainer.ask(Evaluate(1)) == Evaluated((), ())

    asyncio.run(play())


@pytest.mark.slow
def test_trainers_that_keep_dying_end_the_peer_even_after_a_long_uptime(tmp_path: Path) -> None:
    async def play() -> None:
        fates = ["dies when asked", "dies before it is ready"]
        async with trainer_with(tmp_path, fates) as trainer:
            await trainer.started()
            trainer._started_at -= 1000
            with pytest.raises(ResourceError, match="the trainer died 5 times"):
                await trainer.ask(Evaluate(1))

    asyncio.run(play())


@pytest.mark.slow
def test_trainer_that_never_starts_is_a_resource_error(tmp_path: Path) -> None:
    async def play() -> None:
        async with trainer_with(tmp_path, ["dies before it is ready"]) as trainer:
            with pytest.raises(ResourceError, match=r"failed to start: .*exit code 3"):
                await trainer.started()

    asyncio.run(play())


@pytest.mark.slow
def test_setup_failure_keeps_the_trainers_message_and_exit_code(tmp_path: Path) -> None:
    async def play() -> None:
        async with trainer_with(tmp_path, ["has too little memory"]) as trainer:
            with pytest.raises(ResourceError, match="tier 0 needs about") as found:
                await trainer.started()
        assert str(found.value) == "tier 0 needs about 2 GB; use --tier 1"

    asyncio.run(play())


@pytest.mark.slow
def test_warning_before_a_crash_is_logged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    warnings: list[str] = []
    monkeypatch.setattr(trainer_module, "_log", RecordingLog(warnings))

    async def play() -> None:
        async with trainer_with(tmp_path, ["says why and dies", "lives"]) as trainer:
            await trainer.started()
            with pytest.raises(TrainerLost, match=r"exit code 5"):
                await trainer.ask(Evaluate(1))
            assert await trainer.ask(Evaluate(1)) == Evaluated((), ())

    asyncio.run(play())
    assert warnings == ["a process of it is gone", "restarting the trainer"]


class RecordingLog:
    """A logger that records warnings."""

    def __init__(self, warnings: list[str]) -> None:
        self._warnings = warnings

    def info(self, event: str, **fields: object) -> None:
        pass

    debug = info

    def warning(self, event: str, **fields: object) -> None:
        self._warnings.append(event)


class _Answering:
    """A trainer on a base of one file, which answers every command with the same event."""

    pid = 0

    def __init__(self, stamp: FileStamp, answer: TrainerEvent) -> None:
        self._stamp = stamp
        self._answer = answer
        self._commands = asyncio.Queue[object]()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        pass

    async def ready(self, _on_starved: object) -> Ready:
        await self._commands.get()  # the setup
        return replace(make_ready(), base_stamps=(self._stamp,))

    async def send(self, command: object) -> None:
        self._commands.put_nowait(command)

    async def receive(self) -> TrainerEvent:
        await self._commands.get()
        return self._answer


@pytest.mark.parametrize("change", ["time", "size", "removal"])
async def test_no_verdict_is_delivered_once_a_base_file_has_changed(
    tmp_path: Path, change: str
) -> None:
    path = tmp_path / "model.safetensors"
    path.write_bytes(b"weights")
    stamp = stamp_file(path)
    verdict = Reexecuted(RoundIndex(0), 1.3, 0.2)
    audit = Reexecute(cast("Work", None), 1.0, 1)
    async with TrainerClient(partial(_Answering, stamp, verdict), setup_in(tmp_path)) as trainer:
        await trainer.started()
        assert await trainer.ask(audit) == verdict
        if change == "time":
            os.utime(path, ns=(0, 0))
        elif change == "size":
            path.write_bytes(b"other weights")
            os.utime(path, ns=(0, stamp.modified_ns))
        else:
            path.unlink()
        for _ in range(2):
            with pytest.raises(ModelError, match=r"model.safetensors' was changed or removed"):
                await trainer.ask(audit)


class _Failing(_Answering):
    async def receive(self) -> TrainerEvent:
        failed = await super().receive()
        assert isinstance(failed, Failed)
        raise TrainerFailed(failed)


@pytest.mark.parametrize(
    ("hub", "code", "expected"),
    [
        ("https://huggingface.co", ExitCode.DATA, DataError),
        ("https://huggingface.co", ExitCode.NETWORK, TrainerFailed),
        (None, ExitCode.DATA, TrainerFailed),  # a Byzantine peer may have served the data
    ],
)
async def test_a_bad_file_of_the_hub_ends_an_audit_and_the_peer(
    tmp_path: Path, hub: str | None, code: ExitCode, expected: type[Exception]
) -> None:
    failed = Failed(command="Reexecute", cause="a.bin is bad", remedy="", exit_code=code)
    setup = replace(setup_in(tmp_path), data_hub=hub)
    async with TrainerClient(partial(_Failing, stamp_file(STAND_IN), failed), setup) as trainer:
        await trainer.started()
        with pytest.raises(expected, match="is bad"):
            await trainer.ask(Reexecute(cast("Work", None), 1.0, 1))
