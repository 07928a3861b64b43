"""Ranks that torchrun starts in another network namespace."""

import asyncio
import os
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path

import psutil
import pytest
from lab.trainer.commands import make_train
from lab.wan.links import PathProfile
from lab.wan.network import Wan, why_unavailable

from psyche_p2p.config import load_run_config
from psyche_p2p.node.host import SystemHost
from psyche_p2p.node.jobs.trainer_client import TRAINER, TrainerClient, TrainerLost
from psyche_p2p.training.ipc.messages import UpdateStored
from tests.support.paths import ROOT
from tests.support.training.teams import (
    SAME_UPDATE,
    make_setup,
    measure_difference,
    trainer_on,
)
from tests.unit.training.test_distillation import BITS

NANO = load_run_config(ROOT / "configs" / "nano.toml")


@pytest.mark.skipif(bool(why_unavailable()), reason=why_unavailable())
async def test_torchrun_ranks_on_another_machine_rejoin_after_a_kill(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two ranks on each of two machines. When the peer stops, torchrun ends with 0."""
    command = make_train(0, 0, 7, BITS, bits=8)
    monkeypatch.delenv("GLOO_SOCKET_IFNAME", raising=False)  # of an earlier test's group
    with Wan([PathProfile()] * 2, mtu=60000) as wan:
        place = f"{wan.addresses[0]}:29400"
        setup = make_setup(tmp_path, NANO, 0, device="cpu,cpu", remote_ranks=2, rendezvous=place)
        torchrun = (sys.executable, "-m", "torch.distributed.run", "--nproc-per-node", "2")
        ranks = (*torchrun, "--max-restarts", "3", "-m", "psyche_p2p.training.ranks", place)
        agent = await asyncio.to_thread(subprocess.Popen, wan.command(1, ranks))
        async with TrainerClient(
            partial(SystemHost().make_trainer, wan.command(0, TRAINER)), setup
        ) as trainer:
            assert (await trainer.started()).device == "cpu,cpu,cpu,cpu"
            os.kill(psutil.Process(agent.pid).children()[0].pid, signal.SIGKILL)
            with pytest.raises(TrainerLost):
                await trainer.ask(command)
            trained = await trainer.ask(command)
        assert await asyncio.to_thread(agent.wait, 120) == 0
    assert isinstance(trained, UpdateStored)
    with trainer_on("cpu", tmp_path, NANO, tier=0) as single:
        assert measure_difference(single, trained, single.train(command)) < SAME_UPDATE
