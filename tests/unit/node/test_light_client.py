"""The light client resumes verification from its bookmark."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from psyche_p2p.api.status import report_run
from psyche_p2p.config import run_id
from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.log_format import LogHead
from psyche_p2p.identity import Identity
from psyche_p2p.ids import Height
from psyche_p2p.net.bulk.services import Log
from psyche_p2p.net.dht.discovery import Discovery
from psyche_p2p.net.libp2p.daemon import Daemon, DaemonConfig
from psyche_p2p.net.network import Libp2pNetwork
from psyche_p2p.node.sync.light_client import Bookmark, Bookmarks, LightClient
from psyche_p2p.wire import DecidedBlock
from tests.support.coordinator.epochs import Epochs, make_short_epochs
from tests.support.coordinator.recorded import JOINS, Recorded
from tests.support.coordinator.world import make_config
from tests.support.net.builders import joiner_client, make_person, serve_joiners, serve_members
from tests.support.net.log_sources import BlockList
from tests.support.node.fixed_directory import FixedDirectory, served_run

CONFIG = make_config(run={"total_rounds": 20})
RECORDED, OTHER = Recorded(CONFIG), Recorded(make_config(run={"total_rounds": 21}))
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


def look(folder: Path, bookmarks: Path, run: Recorded, blocks: int) -> tuple[State | None, int]:
    """Return the state of a run with `blocks` blocks, and the first height fetched."""
    light_client, first = visit(folder, bookmarks, run, blocks)
    return light_client.state, first


def visit(folder: Path, bookmarks: Path, run: Recorded, blocks: int) -> tuple[LightClient, int]:
    """Sync a light client, and return it with the first height fetched."""
    log = NotedBlocks(run.decided[:blocks])
    return sync(folder, bookmarks, run.head, log, blocks), log.first


def sync(folder: Path, bookmarks: Path, head: LogHead, log: Log, blocks: int) -> LightClient:
    config = head.config

    async def play() -> LightClient:
        served = served_run(config)
        served.head, served.log, served.height = head, log, Height(blocks)
        daemon = Daemon(DaemonConfig(Identity.generate()))
        async with (
            serve_members(HOST, folder, []) as host,
            serve_joiners(host, [], described=served, log=log) as joiner_port,
            joiner_client() as client,
        ):
            light_client = LightClient(
                run_id(config),
                config,
                Libp2pNetwork(Discovery(daemon, ())),
                client,
                FixedDirectory([host.contact(joiner_port)]),
                Bookmarks(bookmarks),
            )
            assert await light_client.look() is light_client.state
            return light_client

    return asyncio.run(play())


@pytest.mark.slow
def test_verified_blocks_are_not_fetched_again(tmp_path: Path) -> None:
    store, bookmarks = tmp_path / "store", tmp_path / "home" / "bookmarks"
    state, first = look(store, bookmarks, RECORDED, half())
    assert state is not None
    assert (state.height, first) == (half(), 1)
    state, first = look(store, bookmarks, RECORDED, len(RECORDED.decided))
    assert (state, first) == (RECORDED.world.state, half() + 1)
    assert look(store, bookmarks, RECORDED, half())[0] == state, "what was decided stays decided"


@pytest.mark.slow
def test_departed_member_keeps_its_name(tmp_path: Path) -> None:
    joins = {index: replace(join, name=f"peer {index}") for index, join in JOINS.items()}
    run = Recorded(CONFIG, joins)
    light_client, _ = visit(tmp_path / "store", tmp_path / "bookmarks", run, half())
    assert light_client.state is not None
    gone, *others = light_client.state.members
    rows = report_run(CONFIG, replace(light_client.state, members=tuple(others)), {})["members"]
    assert {(row["status"], row["name"]) for row in rows if row["peer"] == gone.peer} == {
        ("gone", gone.join.name)
    }
    assert {row["name"] for row in rows} == {join.name for join in joins.values()}


@pytest.mark.slow
def test_another_run_has_its_own_bookmark(tmp_path: Path) -> None:
    look(tmp_path / "store", tmp_path, RECORDED, half())
    state, first = look(tmp_path / "store", tmp_path, OTHER, half())
    assert state is not None
    assert (state.run_id, first) == (run_id(OTHER.head.config), 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    "corrupt",
    [lambda data: data[:-1], lambda data: data[:-1] + bytes([data[-1] ^ 1]), lambda data: data[:0]],
    ids=["short", "changed", "empty"],
)
def test_a_damaged_bookmark_is_not_used(tmp_path: Path, corrupt: Callable[[bytes], bytes]) -> None:
    bookmarks = tmp_path / "bookmarks"
    look(tmp_path / "store", bookmarks, RECORDED, half())
    (bookmark,) = bookmarks.iterdir()
    bookmark.write_bytes(corrupt(bookmark.read_bytes()))
    state, first = look(tmp_path / "store", bookmarks, RECORDED, half())
    assert state is not None
    assert (state.height, first) == (half(), 1)


@pytest.mark.slow
def test_forged_bookmark_is_not_extended(tmp_path: Path) -> None:
    """The local disk is trusted, but no block that does not follow the state is applied."""
    forged = Recorded(make_config(run={"total_rounds": 20}, members={"max_members": 9}))
    state = forged.world.state
    head = LogHead(forged.head.config, RECORDED.head.genesis, RECORDED.head.signature)
    Bookmarks(tmp_path / "bookmarks").keep(head, Bookmark(state, state))
    synced, first = look(tmp_path / "store", tmp_path / "bookmarks", RECORDED, half())
    assert synced is not None
    assert (synced.height, synced.run_id, first) == (half(), run_id(CONFIG), 1)


def test_unwritable_bookmark_directory_is_tolerated(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"")
    for _ in range(2):
        state, first = look(tmp_path / "store", tmp_path / "file" / "bookmarks", RECORDED, half())
        assert state is not None
        assert (state.height, first) == (half(), 1)


@pytest.mark.slow
def test_peer_with_another_log_causes_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The client resumes from its bookmark, and the peer has another block at that height."""
    look(tmp_path / "store", tmp_path / "bookmarks", RECORDED, half())
    fork = Recorded(CONFIG)
    assert "another log" not in caplog.text
    last = fork.decided[half() - 1]
    other = replace(last, block=replace(last.block, time_ms=last.block.time_ms + 1))
    fork.decided = [*fork.decided[: half() - 1], other]
    state, _ = look(tmp_path / "store", tmp_path / "bookmarks", fork, half())
    assert state is not None
    assert "another log" in caplog.text


@pytest.mark.slow
def test_pruned_epochs_are_verified_by_their_anchors(tmp_path: Path) -> None:
    """The bookmark lies within an epoch whose later blocks are gone."""
    run = Epochs(make_short_epochs()).play(4)
    for height in (run.start_of(1).height + 2, len(run.decided)):
        log = run.write(tmp_path / str(height), kept_blocks=1, height=height)
        state = sync(tmp_path / "store", tmp_path / "bookmarks", run.head, log, height).state
        assert state == run.states[height]
    assert not log.blocks(run.start_of(2).height, 1)
