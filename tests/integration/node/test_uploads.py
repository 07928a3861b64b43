"""A real peer uploads the final model to a stand-in hub."""

import asyncio
from pathlib import Path

import pytest

from psyche_p2p.common.ids import Tier
from psyche_p2p.node.host import SystemHost
from psyche_p2p.node.peer import Peer
from tests.support.node.builders import SMALL_MODEL, make_config, options_of, write_run_file
from tests.support.node.stand_in_hub import StandInHub
from tests.unit.node.test_uploads import hub

__all__ = ["hub"]  # fixtures


@pytest.mark.nightly
async def test_finished_peer_stays_until_the_model_is_uploaded(
    tmp_path: Path, hub: StandInHub
) -> None:
    hub.refusals = 1  # it is tried again later than the peer would stay otherwise
    config = make_config(run={"total_rounds": 3}, schedule={"warmup_rounds": 1}, model=SMALL_MODEL)
    run_file = write_run_file(config, tmp_path / "run.toml")
    options = options_of(tmp_path, run_file=run_file, tier=Tier(0), upload="me/model")
    await Peer(options, SystemHost(), lambda _: None).run(asyncio.Event())
    ((message, files),) = hub.commits
    assert message == "after 3 rounds"
    assert {"README.md", "config.json", "model.safetensors"} <= set(files)
