"""One peer on several devices, with real trainer processes."""

import asyncio
import logging
import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest
from lab.trainer.commands import make_train

from psyche_p2p.node.host import SystemHost
from psyche_p2p.node.jobs import trainer_client as trainer_module
from psyche_p2p.node.jobs.trainer_client import TrainerClient, TrainerLost
from psyche_p2p.training.ipc.messages import UpdateStored
from tests.support.processes import expect_all_ended
from tests.unit.node.test_local_devices import setup_with
from tests.unit.node.test_trainer_client import BITS

_LOOPBACK = "0100007F"  # 127.0.0.1, as /proc writes it


def ranks_of(pid: int) -> list[int]:
    pids = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                status, command = (entry / "stat").read_text(), (entry / "cmdline").read_bytes()
            except OSError:  # ended while we looked
                continue
            if int(status.rpartition(")")[2].split()[1]) == pid and b"training.ranks" in command:
                pids.append(int(entry.name))
    return pids


@contextmanager
def watched(*pids: int) -> Iterator[None]:
    """Assert that these processes exit soon after the block."""
    processes = [psutil.Process(pid) for pid in pids]
    yield
    expect_all_ended(processes)


def listening_of(pid: int) -> set[str]:
    """Return a process's TCP listen addresses, in the format of /proc."""
    sockets = set()
    for entry in Path(f"/proc/{pid}/fd").iterdir():
        target = str(entry.readlink())
        if target.startswith("socket:["):
            sockets.add(target[len("socket:[") : -1])
    rows = [
        line.split()
        for name in ("tcp", "tcp6")
        for line in Path(f"/proc/{pid}/net/{name}").read_text().splitlines()[1:]
    ]
    return {row[1].rpartition(":")[0] for row in rows if row[3] == "0A" and row[9] in sockets}


@pytest.fixture
def warnings() -> Iterator[list[str]]:
    """Collect the trainer's warnings."""
    messages: list[str] = []
    handler = logging.Handler()
    handler.emit = lambda record: messages.append(record.getMessage())  # type: ignore[method-assign]
    logger = logging.getLogger(trainer_module.__name__)
    logger.addHandler(handler)
    yield messages
    logger.removeHandler(handler)


async def test_a_dead_rank_restarts_the_trainer_and_none_is_left_behind(
    tmp_path: Path, warnings: list[str]
) -> None:
    """A rank is killed in mid-batch, and later the trainer."""

    async with TrainerClient(SystemHost().make_trainer, setup_with(tmp_path, "cpu,cpu")) as trainer:
        ready = await trainer.started()
        assert ready.device == "cpu,cpu"
        assert trainer.pid is not None
        (worker,) = ranks_of(trainer.pid)
        assert listening_of(worker) | listening_of(trainer.pid) == {_LOOPBACK}
        with watched(worker, trainer.pid):
            long = asyncio.create_task(trainer.ask(make_train(0, 0, 4000, BITS)))
            await asyncio.sleep(0)
            os.kill(worker, signal.SIGKILL)
            with pytest.raises(TrainerLost, match=r"has exited \(exit code 1\)"):
                await long
        assert any("the trainer's ranks" in warning for warning in warnings)
        trained = await trainer.ask(make_train(0, 0, 3, BITS))
        assert isinstance(trained, UpdateStored)
        (worker,) = ranks_of(trainer.pid)
        with watched(worker, trainer.pid):
            os.kill(trainer.pid, signal.SIGKILL)
