"""The light client verifies a run's log from genesis, and then only what is new."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from psyche_p2p.api.status import report_run
from psyche_p2p.common.ids import Height
from psyche_p2p.config import run_id
from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.log_format import LogHead
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.net.bulk.services import Log
from psyche_p2p.net.dht.discovery import Discovery
from psyche_p2p.net.libp2p.daemon import Daemon, DaemonConfig
from psyche_p2p.net.network import Libp2pNetwork
from psyche_p2p.node.blocks.light_client import LightClient, require_begun
from psyche_p2p.wire import DecidedBlock
from tests.support.coordinator.epochs import Epochs, make_short_epochs
from tests.support.coordinator.recorded import JOINS, Recorded
from tests.support.coordinator.world import make_config
from tests.support.net.builders import joiner_client, make_person, serve_joiners, serve_members
from tests.support.net.log_sources import BlockList
from tests.support.node.fixed_directory import FixedDirectory, served_run

CONFIG = make_config(run={"total_rounds": 20})
RECORDED = Recorded(CONFIG)
HOST = make_person("host")


class NotedBlocks(BlockList):
    """A block list that records the lowest height read."""

    first: int = 0

    def blocks(self, first: Height, count: int) -> Sequence[DecidedBlock]:
        self.first = min(self.first or first, first)
        return super().blocks(first, count)


def half() -> int:
    """Return half the log's length."""
    return len(RECORDED.decided) // 2


def look(folder: Path, head: LogHead, *logs: tuple[Log, int]) -> list[State]:
    """Return one client's state after each look, while a peer serves these logs and heights."""
    config = head.config

    async def play() -> list[State]:
        served = served_run(config)
        served.head = head
        daemon = Daemon(DaemonConfig(Identity.generate()))
        async with (
            serve_members(HOST, folder, []) as host,
            serve_joiners(host, [], described=served, log=served) as joiner_port,
            joiner_client() as client,
        ):
            light_client = LightClient(
                run_id(config),
                config,
                Libp2pNetwork(Discovery(daemon, ())),
                client,
                FixedDirectory([host.contact(joiner_port)]),
            )
            states = []
            for log, height in logs:
                served.log = log
                served.height = Height(height)
                states.append(await require_begun(light_client))
            return states

    return asyncio.run(play())


@pytest.mark.slow
def test_verified_blocks_are_not_fetched_again(tmp_path: Path) -> None:
    short = NotedBlocks(RECORDED.decided[: half()])
    whole = NotedBlocks(RECORDED.decided)
    logs = (short, half()), (whole, len(RECORDED.decided)), (short, half())
    first, second, third = look(tmp_path, RECORDED.head, *logs)
    assert (first.height, short.first) == (half(), 1)
    assert (second, whole.first) == (RECORDED.world.state, half() + 1)
    assert third == second, "what was decided stays decided"


@pytest.mark.slow
def test_departed_member_keeps_its_name(tmp_path: Path) -> None:
    joins = {index: replace(join, name=f"peer {index}") for index, join in JOINS.items()}
    run = Recorded(CONFIG, joins)
    (state,) = look(tmp_path, run.head, (BlockList(run.decided[: half()]), half()))
    gone, *others = state.members
    rows = report_run(CONFIG, replace(state, members=tuple(others)), {})["members"]
    assert {(row["status"], row["name"]) for row in rows if row["peer"] == gone.peer} == {
        ("gone", gone.join.name)
    }
    assert {row["name"] for row in rows} == {join.name for join in joins.values()}


@pytest.mark.slow
def test_peer_with_another_log_causes_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """At the second look, the peer has another block at the height that the client has reached."""
    *earlier, last = RECORDED.decided[: half()]
    other = replace(last, block=replace(last.block, time_ms=last.block.time_ms + 1))
    ours = BlockList([*earlier, last]), half()
    look(tmp_path, RECORDED.head, ours, ours)
    assert "conflicting log" not in caplog.text
    look(tmp_path, RECORDED.head, ours, (BlockList([*earlier, other]), half()))
    assert "conflicting log" in caplog.text


@pytest.mark.slow
def test_pruned_epochs_are_verified_by_their_anchors(tmp_path: Path) -> None:
    """The first look ends within an epoch whose later blocks are gone at the second."""
    run = Epochs(make_short_epochs()).play(4)
    heights = run.start_of(1).height + 2, len(run.decided)
    logs = [run.write(tmp_path / str(height), kept_blocks=1, height=height) for height in heights]
    states = look(tmp_path / "store", run.head, *zip(logs, heights, strict=True))
    assert states == [run.states[height] for height in heights]
    assert not logs[-1].blocks(run.start_of(2).height, 1)
