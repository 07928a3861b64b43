"""Real trainer processes, and their restart after a crash."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Sequence
from functools import partial
from pathlib import Path

import pytest

from psyche_p2p.common.errors import ResourceError
from psyche_p2p.common.log import current_activity
from psyche_p2p.config import load_run_config
from psyche_p2p.coordinator.state.schedule import learning_rate_to_bits
from psyche_p2p.node.jobs import trainer_client as trainer_module
from psyche_p2p.node.jobs.trainer_client import (
    TrainerClient,
    TrainerLost,
    TrainerProcess,
)
from psyche_p2p.training.ipc.messages import (
    Evaluate,
    Evaluated,
    Event,
    Progressed,
    Setup,
)
from tests.support.net.real import until
from tests.support.paths import ROOT, SUPPORT
from tests.support.training.teams import make_setup

CONFIG = load_run_config(ROOT / "configs" / "nano.toml")
BITS = learning_rate_to_bits(2e-3)
STAND_IN = SUPPORT / "node" / "brief_trainer.py"


def setup_in(folder: Path, tier: int = 0) -> Setup:
    return make_setup(folder, CONFIG, tier, micro_batch=2)


async def result_of(trainer: TrainerProcess) -> Event:
    while isinstance(event := await trainer.receive(), Progressed):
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
            assert await shown_during(trainer.ask(Evaluate(1))) == "measuring the held-out loss"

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
            with pytest.raises(ResourceError, match=r"does not start: .*exit code 3"):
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
