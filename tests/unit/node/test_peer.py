"""The stages of a peer in isolation: replay, bounded queues, and an interruptible shutdown."""

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock, patch

import pytest

from psyche_p2p.common.clock import SystemClock
from psyche_p2p.common.errors import StorageError
from psyche_p2p.node import driver
from psyche_p2p.node.inbox import Dispatcher, Inbox
from psyche_p2p.node.jobs.local_model import ModelWorker
from psyche_p2p.node.log_sync import has_taken_part
from psyche_p2p.node.tasks import TaskTree
from tests.support.coordinator.world import World, identity, make_config


def make_dispatcher() -> Dispatcher:
    return Dispatcher(SystemClock(), lambda _: None)


def test_peer_has_taken_part_if_it_has_an_account() -> None:
    state = World.start(make_config(), 3).state
    assert has_taken_part(next(iter(state.accounts)).peer, state)
    assert not has_taken_part(identity(9).peer_id, state)


class Flood:
    """Gossip that delivers `count` messages without a pause."""

    def __init__(self, count: int) -> None:
        self._left = count

    async def receive(self) -> object:
        if not self._left:
            raise EOFError
        self._left -= 1
        return object()


def flood(inbox: Any, count: int) -> None:
    with pytest.raises(EOFError):
        asyncio.run(inbox.listen(Flood(count), SimpleNamespace(add=lambda _: False)))


def test_only_listed_peers_count_as_members_before_genesis() -> None:
    """All other peers share one rate limit, and may only ask to join."""
    invited, outsider = (identity(number).peer_id for number in (1, 2))
    assert Inbox(make_config(run={"owner": invited}), make_dispatcher()).is_member(outsider)
    members = {"allowlist": [invited]}
    config = make_config(members=members)
    inbox = Inbox(config, make_dispatcher())
    assert [inbox.is_member(peer) for peer in (invited, outsider)] == [True, False]


def test_gossip_waits_in_bounded_queues() -> None:
    dispatcher = make_dispatcher()
    inbox = Inbox(make_config(), dispatcher)
    flood(inbox, 5000)
    assert (len(inbox.early), dispatcher.inputs.qsize()) == (2048, 0)
    inbox.attach(Mock())
    assert (len(inbox.early), dispatcher.inputs.qsize()) == (0, 2048)
    flood(inbox, 5000)
    assert dispatcher.inputs.qsize() == 4096


async def shut_down_with_endless_work(*, is_stopped: bool) -> None:
    """Shut down after a run whose final weights never come: by `stop`, or by a failing task."""
    stop = asyncio.Event()
    worker = Mock(spec=ModelWorker, drain=asyncio.Event().wait)
    services = Mock()
    services.run.options.archive = None
    services.directory.participants.return_value = {services.local.peer_id}

    async def fail() -> None:
        raise StorageError("the disk is full")

    async with TaskTree() as tree:
        with patch.multiple(driver, ModelWorker=Mock(return_value=worker), ShardWorker=Mock()):
            finished = driver.Driver(services, Mock(), Mock(is_finished=True), tree)
        if is_stopped:
            stop.set()
        else:
            tree.start("parameters", fail())
        await asyncio.wait_for(finished.shut_down(stop), 10)


def test_stop_interrupts_endless_final_work() -> None:
    asyncio.run(shut_down_with_endless_work(is_stopped=True))


def test_failure_during_final_work_ends_the_peer() -> None:
    with pytest.raises(StorageError, match="the disk is full"):
        asyncio.run(shut_down_with_endless_work(is_stopped=False))
