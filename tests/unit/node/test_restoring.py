"""A peer that is behind chooses between a snapshot and replaying by the bytes to download."""

import asyncio
from pathlib import Path

import pytest

from psyche_p2p.common.errors import Unavailable
from psyche_p2p.net.tasks import cancel_all
from psyche_p2p.training.ipc import messages
from psyche_p2p.wire.requests import ParameterOffer
from tests.support.node.scheduler import Harness


@pytest.mark.slow
@pytest.mark.parametrize(
    ("closed", "has_updates", "replayed"), [(12, False, 12), (20, False, 4), (20, True, 20)]
)
def test_a_snapshot_is_downloaded_only_if_it_saves_bytes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, closed: int, has_updates: bool, replayed: int
) -> None:
    harness = Harness(tmp_path, closed, fetched=16)
    monkeypatch.setattr(harness.store, "has", lambda _: has_updates)
    harness.work()
    assert harness.command_types().count(messages.Apply) == replayed


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_rounds_are_replayed_after_all_if_no_peer_serves_a_snapshot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(_min_round: int, **_: bool) -> ParameterOffer:
        raise Unavailable("no peer has one")

    harness = Harness(tmp_path, closed=20)
    monkeypatch.setattr(harness, "fetch", refuse)
    working = asyncio.create_task(harness.scheduler.run())
    await harness.scheduler.drain()
    await cancel_all([working])
    assert harness.command_types().count(messages.Apply) == 20
