"""A visitor checks a log once: the next look goes on where the last one ended."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from psyche_p2p.cli.run.report import report_run
from psyche_p2p.config import run_id
from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.log_format import LogHead
from psyche_p2p.identity import Identity
from psyche_p2p.ids import Height
from psyche_p2p.net.dht.discovery import Discovery
from psyche_p2p.net.libp2p.daemon import Daemon, DaemonConfig
from psyche_p2p.node.sync.light_client import Bookmarks, Visitor
from psyche_p2p.wire import DecidedBlock
from tests.coordinator.recorded import JOINS, Recorded
from tests.coordinator.world import make_config
from tests.net.builders import joiner_client, make_person, serve_joiners, serve_members
from tests.net.log_sources import BlockList
from tests.node.doors import Doors, served_run

CONFIG = make_config(run={"total_rounds": 20})
RECORDED, OTHER = Recorded(CONFIG), Recorded(make_config(run={"total_rounds": 21}))
HOST = make_person("host")


class NotedBlocks(BlockList):
    """Knows from where on it was read."""

    first = 0

    def blocks(self, first: Height, count: int) -> Sequence[DecidedBlock]:
        self.first = min(self.first or first, first)
        return super().blocks(first, count)


def half() -> int:
    """Half of the log's blocks."""
    return len(RECORDED.decided) // 2


def look(folder: Path, bookmarks: Path, run: Recorded, blocks: int) -> tuple[State | None, int]:
    """Where the run stands when it has so many blocks, and the first that had to be fetched."""
    visitor, first = visit(folder, bookmarks, run, blocks)
    return visitor.state, first


def visit(folder: Path, bookmarks: Path, run: Recorded, blocks: int) -> tuple[Visitor, int]:
    """The same with all that the visitor has learned."""
    config, log = run.head.config, NotedBlocks(run.decided[:blocks])

    async def play() -> Visitor:
        told = served_run(config)
        told.head, told.log, told.height = run.head, log, Height(blocks)
        daemon = Daemon(DaemonConfig(Identity.generate()))
        async with (
            serve_members(HOST, folder, []) as host,
            serve_joiners(host, [], described=told, log=log) as joiners,
            joiner_client() as client,
        ):
            visitor = Visitor(
                run_id(config),
                config,
                daemon,
                Discovery(daemon, ()),
                client,
                Doors([host.contact(joiners.ports[0])]),
                Bookmarks(bookmarks),
            )
            assert await visitor.look() is visitor.state
            return visitor

    return asyncio.run(play()), log.first


def test_what_was_checked_is_not_fetched_again(tmp_path: Path) -> None:
    store, bookmarks = tmp_path / "store", tmp_path / "home" / "bookmarks"
    state, first = look(store, bookmarks, RECORDED, half())
    assert state is not None
    assert (state.height, first) == (half(), 1)
    state, first = look(store, bookmarks, RECORDED, len(RECORDED.decided))
    assert (state, first) == (RECORDED.world.state, half() + 1)
    assert look(store, bookmarks, RECORDED, half())[0] == state, "what was decided stays decided"


def test_who_has_left_keeps_a_name(tmp_path: Path) -> None:
    """The state forgets it."""
    joins = {index: replace(join, name=f"peer {index}") for index, join in JOINS.items()}
    run = Recorded(CONFIG, joins)
    visitor, _ = visit(tmp_path / "store", tmp_path / "bookmarks", run, half())
    assert visitor.state is not None
    gone, *others = visitor.state.members
    state, bookmarks = replace(visitor.state, members=tuple(others)), Bookmarks(tmp_path)
    bookmarks.keep(run.head, state, visitor.names)
    assert bookmarks.find(run.head) == (state, visitor.names)
    rows = report_run(CONFIG, state, {}, visitor.names)["members"]
    assert {(row["status"], row["name"]) for row in rows if row["peer"] == gone.peer} == {
        ("gone", gone.join.name)
    }
    assert {row["name"] for row in rows} == {join.name for join in joins.values()}


def test_another_run_has_its_own_bookmark(tmp_path: Path) -> None:
    look(tmp_path / "store", tmp_path, RECORDED, half())
    state, first = look(tmp_path / "store", tmp_path, OTHER, half())
    assert state is not None
    assert (state.run_id, first) == (run_id(OTHER.head.config), 1)


@pytest.mark.parametrize(
    "spoil",
    [lambda data: data[:-1], lambda data: data[:-1] + bytes([data[-1] ^ 1]), lambda data: data[:0]],
    ids=["short", "changed", "empty"],
)
def test_a_damaged_bookmark_is_not_used(tmp_path: Path, spoil: Callable[[bytes], bytes]) -> None:
    bookmarks = tmp_path / "bookmarks"
    look(tmp_path / "store", bookmarks, RECORDED, half())
    (bookmark,) = bookmarks.iterdir()
    bookmark.write_bytes(spoil(bookmark.read_bytes()))
    state, first = look(tmp_path / "store", bookmarks, RECORDED, half())
    assert state is not None
    assert (state.height, first) == (half(), 1)


def test_a_state_that_nobody_decided_gets_no_further(tmp_path: Path) -> None:
    """It is shown, as our own disk said so; but no block is taken that does not follow it."""
    forged = Recorded(make_config(run={"total_rounds": 20}, members={"max_members": 9}))
    state = forged.world.state
    head = LogHead(forged.head.config, RECORDED.head.genesis, RECORDED.head.founding)
    Bookmarks(tmp_path / "bookmarks").keep(head, state, {})
    found, first = look(tmp_path / "store", tmp_path / "bookmarks", RECORDED, half())
    assert found is not None
    assert (found.height, found.run_id, first) == (half(), run_id(CONFIG), 1)


def test_a_folder_that_cannot_be_written_costs_only_time(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"")
    for _ in range(2):
        state, first = look(tmp_path / "store", tmp_path / "file" / "bookmarks", RECORDED, half())
        assert state is not None
        assert (state.height, first) == (half(), 1)


def test_a_visitor_is_told_of_a_peer_with_another_log(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """It looks on from where it was, and the peer that it finds has other blocks there."""
    look(tmp_path / "store", tmp_path / "bookmarks", RECORDED, half())
    fork = Recorded(CONFIG)
    assert "another log" not in caplog.text
    last = fork.decided[half() - 1]
    other = replace(last, block=replace(last.block, time_ms=last.block.time_ms + 1))
    fork.decided = [*fork.decided[: half() - 1], other]
    state, _ = look(tmp_path / "store", tmp_path / "bookmarks", fork, half())
    assert state is not None
    assert "another log" in caplog.text
