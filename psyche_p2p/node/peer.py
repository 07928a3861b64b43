"""The life cycle of a peer, in stages that each return the next one's input.

    connect -> Connection, open_run -> RunServices, sync_log -> SyncedLog, Driver.run

All decisions within a run are made by the sans-IO `member.Member`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack

from psyche_p2p import events
from psyche_p2p.config import run_id
from psyche_p2p.errors import DiskFull, DivergenceError, TrainingSpoiled
from psyche_p2p.log import activity, get_logger
from psyche_p2p.net.gossip.pubsub import Gossip
from psyche_p2p.node.connect import LocalPeer, connect
from psyche_p2p.node.consent import Confirm
from psyche_p2p.node.driver import Driver, restore_member
from psyche_p2p.node.host import Host
from psyche_p2p.node.inbox import Dispatcher
from psyche_p2p.node.log_sync import sync_log
from psyche_p2p.node.options import PeerOptions
from psyche_p2p.node.services import RunServices, open_run
from psyche_p2p.node.storage.capacity import count_spare_bytes, wait_for_room, watch_disk
from psyche_p2p.node.storage.home import Home
from psyche_p2p.node.sync.catch_up import LeftBehind
from psyche_p2p.node.tasks import TaskTree, finish_unless, forward
from psyche_p2p.node.training.checkpoints import TrainedModel
from psyche_p2p.observe.event_log import skim_events

_LASTING_EVENTS = (
    events.RunFound,
    events.Continued,
    events.Amended,
    events.Rewound,
    events.Evaluated,
    events.Sampled,
    events.CheckpointWritten,
)
"""The events that a peer's reports still need when they are old."""
_log = get_logger(__name__)


class Peer:
    """One peer of one run.

    Args:
        options: The operator's settings. The caller must hold the lock of `options.home`.
        host: Provides clock, entropy, network and trainers.
        emit: Receives every event.
        confirm: Asks the operator a yes-or-no question; None without a terminal.
    """

    driver_type = Driver
    """The lab's Byzantine peers have a subclass here."""

    def __init__(
        self,
        options: PeerOptions,
        host: Host,
        emit: Callable[[events.Event], None],
        confirm: Confirm | None = None,
    ) -> None:
        self._options = options
        self._host = host
        self._dispatcher = Dispatcher(host.clock, emit)
        self._confirm = confirm
        self._started_ms = host.clock.time_ms()
        self._driver: Driver | None = None
        """None until the block log is synced."""

    async def run(self, stop: asyncio.Event) -> TrainedModel | None:
        """Take part until the run is finished or `stop` is set. Unrecoverable errors propagate.

        Returns:
            The newest weights, or None if this peer has none that were trained. If training is
            spoiled, earlier ones.
        """
        await asyncio.to_thread(self._load_event_history)
        spare_bytes = 0
        while not stop.is_set():
            try:
                async with AsyncExitStack() as stack:
                    if (services := await finish_unless(stop, self._start(stack))) is not None:
                        spare_bytes = count_spare_bytes(services.run.config)
                        return await self._serve(stack, services, stop)
            except LeftBehind as error:  # a member cannot skip blocks, but a starting peer can
                _log.warning("starting again from a later anchor", cause=error.cause)
            except DiskFull as error:
                if not spare_bytes:
                    raise
                _log.warning("this peer has left the run until there is room", cause=str(error))
                with activity("waiting for free disk space"):
                    await finish_unless(stop, wait_for_room(self._options.home, spare_bytes))
            self._driver, self._started_ms = None, self._host.clock.time_ms()
            self._dispatcher.inputs = asyncio.Queue()
        return None

    def request_sample(self) -> None:
        """Have the model continue a prompt; ignored until this peer has synced the log."""
        if self._driver is not None:
            self._driver.request_sample()

    def _load_event_history(self) -> None:
        for recorded in skim_events(self._options.event_log, _LASTING_EVENTS):
            self._dispatcher.history.on_event(recorded)

    async def _start(self, stack: AsyncExitStack) -> RunServices:
        home = Home(self._options.home)
        identity = home.identity()
        certificate = home.certificate(identity, self._host.clock)
        local = LocalPeer(home, identity, certificate, self._host, self._dispatcher, self._confirm)
        with activity("connecting"):
            connection = await connect(stack, local, self._options)
            return await open_run(stack, local, connection)

    async def _serve(
        self, stack: AsyncExitStack, services: RunServices, stop: asyncio.Event
    ) -> TrainedModel | None:
        tree = await stack.enter_async_context(TaskTree())
        await _start_network_tasks(stack, services, tree)
        ended = asyncio.Event()
        tree.start("run", self._take_part(services, tree, ended))
        tree.start("stop", forward(stop, ended))
        tree.start("disk", watch_disk(self._options.home, count_spare_bytes(services.run.config)))
        try:
            await tree.wait(ended)
        except (DivergenceError, DiskFull) as error:
            if self._driver is not None:  # so that no round waits for this peer
                await self._driver.leave("disk full" if isinstance(error, DiskFull) else "diverged")
            raise
        except TrainingSpoiled as failure:
            assert self._driver is not None, "only a member trains"
            return await self._driver.give_up(failure)
        return None if self._driver is None else await self._driver.shut_down(stop)

    async def _take_part(self, services: RunServices, tree: TaskTree, ended: asyncio.Event) -> None:
        with activity("catching up with the run"):
            synced = await sync_log(services, self._started_ms)
        driver = self.driver_type(services, synced, restore_member(services, synced), tree)
        driver.start()
        self._driver = driver
        await driver.run(ended)


async def _start_network_tasks(
    stack: AsyncExitStack, services: RunServices, tree: TaskTree
) -> None:
    """Subscribe to the run's gossip and start the tasks that do not need the block log."""
    local, network, run, inbox = services.local, services.network, services.run, services.inbox
    gossip = await stack.enter_async_context(
        Gossip(
            network.open_mesh(run_id(run.config)),
            local.peer_id,
            run_id(run.config),
            inbox.validate,
            is_member=inbox.is_member,
        )
    )
    tree.start("directory", services.directory.run())
    tree.start("outbox", services.outbox.run(gossip))
    tree.start("listening", inbox.listen(gossip, services.served.statements))
    tree.start("traffic", network.report_traffic(local.dispatcher.emit))
    tree.start("advertiser", services.advertiser.run())
    if services.admission.inviter is not None:
        tree.start("invitations", services.admission.inviter.run())
