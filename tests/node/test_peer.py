"""What waits for a peer that is busy is bounded, whoever sends it; and its end can be ended."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from psyche_p2p.clock import SystemClock
from psyche_p2p.coordinator import rules_of
from psyche_p2p.errors import StorageError
from psyche_p2p.events import Event
from psyche_p2p.node.peer import Peer
from psyche_p2p.node.storage.home import RunFolder
from psyche_p2p.node.tasks import TaskTree
from psyche_p2p.node.training.local_model import LocalModel
from tests.coordinator.world import World, identity, make_config
from tests.manual_clock import ManualClock
from tests.node.living import options_of


def ignore(_: Event) -> None:
    """Nobody watches."""


def test_only_an_earlier_life_can_have_said_what_is_forgotten(tmp_path: Path) -> None:
    """A witness that joins while a run begins has an account before it has seen a block."""
    state = World.start(make_config(), 3).state
    account = next(iter(state.accounts))
    for began_ms, was_here in ((account.nonce - 1, False), (account.nonce + 1, True)):
        peer: Any = Peer(options_of(tmp_path), ManualClock(began_ms), ignore)
        peer._me = account.peer
        peer._note_past(state)
        assert peer._was_here(state) is was_here


class Flood:
    """Gossip that always has another message."""

    def __init__(self, count: int) -> None:
        self._left = count

    async def receive(self) -> object:
        if not self._left:
            raise EOFError
        self._left -= 1
        return object()


async def hear(peer: Any, count: int) -> None:
    try:
        await peer._listen(Flood(count))
    except EOFError:
        return


def test_before_a_closed_run_begins_only_the_invited_count_as_members(tmp_path: Path) -> None:
    """All others share one allowance, and may only ask to join."""
    invited, server, stranger = (identity(number).peer_id for number in (1, 2, 3))
    peer: Any = Peer(options_of(tmp_path), SystemClock(), ignore)
    peer._rules = rules_of(make_config())
    assert peer._is_member(stranger)
    members = {"allowlist": [invited], "open": False}
    peer._rules = rules_of(make_config(members=members, committee={"authorities": [server]}))
    assert [peer._is_member(one) for one in (invited, server, stranger)] == [True, True, False]


def test_what_gossip_brings_waits_in_bounded_queues(tmp_path: Path) -> None:
    peer: Any = Peer(options_of(tmp_path), SystemClock(), ignore)
    peer._served = SimpleNamespace(statements=SimpleNamespace(add=lambda _: False))
    asyncio.run(hear(peer, 5000))
    assert len(peer._early) == 2048, "before it takes part"
    peer._member = object()
    asyncio.run(hear(peer, 5000))
    assert peer._inputs.qsize() == 4096


async def end_with_endless_work(folder: Path, *, is_told: bool) -> None:
    """The run is over, but the last parameters never come; either that is told, or a task fails."""
    peer: Any = Peer(options_of(folder), SystemClock(), ignore)
    peer._me, peer._member = identity(1).peer_id, SimpleNamespace(is_finished=True)
    run = RunFolder(folder)
    model: Any = LocalModel(make_config(), peer._options, run, peer._me, None, peer._tell)
    peer._model = model
    model._parameters = SimpleNamespace(drain=asyncio.Event().wait)
    stop = asyncio.Event()

    async def fail() -> None:
        raise StorageError("the disk is full")

    async with TaskTree() as tree:
        if is_told:
            stop.set()
        else:
            tree.start("parameters", fail())
        await asyncio.wait_for(peer._end(tree, stop), 10)


def test_a_peer_whose_last_work_never_ends_stops_when_it_is_told(tmp_path: Path) -> None:
    asyncio.run(end_with_endless_work(tmp_path, is_told=True))


def test_what_fails_in_the_last_work_ends_the_peer(tmp_path: Path) -> None:
    with pytest.raises(StorageError, match="the disk is full"):
        asyncio.run(end_with_endless_work(tmp_path, is_told=False))
