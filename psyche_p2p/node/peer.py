"""The life cycle of a peer, in stages that each return the next one's input.

    connect -> Connection, open_run -> RunServices, sync_log -> SyncedLog, Driver.run

All decisions within a run are made by the sans-IO `member.MemberCore`. The stages begin again for a
successor, for a followed owner's next run, and when a full disk has room again.

A successor is a run with a new id that goes on from another's state. A follower is a peer that
joins all later runs of one owner unasked, within limits that its operator has agreed to.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from typing import Any

from psyche_p2p.common import events
from psyche_p2p.common.errors import (
    DiskFull,
    DivergenceError,
    PsycheError,
    TrainingSpoiled,
    Unavailable,
    VersionError,
)
from psyche_p2p.common.log import activity, get_logger
from psyche_p2p.config import RunConfig, run_id
from psyche_p2p.coordinator import State
from psyche_p2p.net.gossip.pubsub import Gossip
from psyche_p2p.net.libp2p.multiaddr import Multiaddr
from psyche_p2p.net.tasks import cancel_all
from psyche_p2p.node.blocks.catch_up import LeftBehind
from psyche_p2p.node.connect import LocalPeer, LocalRun, connect
from psyche_p2p.node.consent import Prompt, confirm, is_agreed
from psyche_p2p.node.driver import Driver, restore_member
from psyche_p2p.node.following import (
    Following,
    LimitReached,
    read_following,
    watch_hours,
    write_following,
)
from psyche_p2p.node.founding import get_number, is_successor
from psyche_p2p.node.host import Host
from psyche_p2p.node.inbox import Dispatcher
from psyche_p2p.node.jobs.checkpoints import TrainedModel
from psyche_p2p.node.jobs.snapshots import read_offers
from psyche_p2p.node.log_sync import sync_log
from psyche_p2p.node.options import PeerOptions
from psyche_p2p.node.run_notices import OwnSuccessorNotice, VersionNotice
from psyche_p2p.node.services import RunServices, open_run
from psyche_p2p.node.storage.block_log import DamagedLog
from psyche_p2p.node.storage.capacity import count_spare_bytes, wait_for_room, watch_disk
from psyche_p2p.node.storage.home import Home
from psyche_p2p.node.succession.retirement import retire_predecessors
from psyche_p2p.node.succession.search import (
    RunSearch,
    Superseded,
    choose_options,
    look_for_next_run,
    move_options,
)
from psyche_p2p.node.succession.successor import Predecessor, make_successor
from psyche_p2p.node.tasks import TaskTree, finish_unless, forward
from psyche_p2p.observe.event_log import skim_events
from psyche_p2p.wire import Phase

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
_LEAVING_REASONS: dict[type[PsycheError], str] = {
    DivergenceError: "diverged",
    DiskFull: "disk full",
    Superseded: "moves to a later run",
    LimitReached: "its agreed hours are over",
}
"""For each error on which a peer leaves in order, the reason that it announces."""
_SERVING = "serving the result until Ctrl-C"
_POLL_S = 1.0
_log = get_logger(__name__)


class _Abandoned(Unavailable):
    """The operator has chosen to go on without the machines that the run waits for."""


class Peer:
    """One machine's peer: of one run, its successors, and the later runs of an owner it follows.

    Args:
        options: The operator's settings. The caller must hold the lock of `options.home`.
        host: Provides clock, entropy, network and trainers.
        emit: Receives every event.
        prompt: Asks the operator; None without a terminal.
        keep: Receives, on a thread, the result of each run after which this peer goes on running.
    """

    driver_type = Driver
    """The lab's Byzantine peers have a subclass here."""

    def __init__(
        self,
        options: PeerOptions,
        host: Host,
        emit: Callable[[events.Event], None],
        prompt: Prompt | None = None,
        keep: Callable[[TrainedModel], None] = lambda _: None,
    ) -> None:
        self._options = options
        self._home = Home(options.home)
        self._host = host
        self._dispatcher = Dispatcher(host.clock, emit)
        self._prompt = prompt
        self._keep = keep
        self._version_notice = VersionNotice(host.clock)
        self._origin: tuple[PeerOptions, RunConfig] | None = None
        """The options and the run that this peer is moving from, until it has entered another."""
        self._run: LocalRun | None = None
        """The run that was last connected to."""
        self._refused: set[str | None] = set()
        """The ids of the runs that a follower has passed over and does not try again."""
        self._driver: Driver | None = None
        """None until the block log is synced."""
        self._is_started_to_serve = False
        """True if the run was finished when this peer started, and the peer stays to serve it."""

    async def run(self, stop: asyncio.Event) -> TrainedModel | None:
        """Take part until there is no further run or `stop` is set. Unrecoverable errors propagate.

        Returns:
            The newest weights, or None if this peer has none that were trained. If training is
            spoiled, earlier ones.
        """
        await asyncio.to_thread(self._load_event_history)
        async with self._dispatcher.waits.watching(self._dispatcher.dispatch):
            return await self._take_part_in_runs(stop)

    async def _take_part_in_runs(self, stop: asyncio.Event) -> TrainedModel | None:
        """Start the stages again after each change of run, and each fault that a restart cures."""
        while not stop.is_set():
            is_waiting = self._options.follows and self._options.run is None
            if is_waiting and await finish_unless(stop, self._await_next_run()) is None:
                break
            try:
                return await self._take_part_in_run(stop)
            except (
                LeftBehind,
                DamagedLog,
                LimitReached,
                DiskFull,
                Superseded,
                _Abandoned,
            ) as change:
                await finish_unless(stop, self._adapt(change))
            except PsycheError as error:
                self._pass_over(error)
        return None

    def request_sample(self) -> None:
        """Have the model continue a prompt; ignored until this peer has synced the log."""
        if self._driver is not None:
            self._driver.request_sample()

    def _load_event_history(self) -> None:
        for recorded in skim_events(self._options.event_log, _LASTING_EVENTS):
            self._dispatcher.history.on_event(recorded)

    # Between runs

    async def _adapt(self, change: PsycheError) -> None:
        """Prepare for another start of the stages."""
        if isinstance(change, LeftBehind):  # a member cannot skip blocks, but a starting peer can
            _log.warning("starting again from a later anchor", cause=change.cause)
        elif isinstance(change, DamagedLog):
            _log.warning("starting again to repair the block log", cause=change.cause)
        elif isinstance(change, LimitReached):
            _log.info("asking for consent again", cause=change.cause)
        elif isinstance(change, Superseded):
            _log.info("moving to the owner's later run", cause=change.cause)
            await retire_predecessors(self._home, change.later, self._host)
            # A run that is skipped on the way must not cost the tier or the local files.
            self._origin = self._origin or (self._options, change.earlier)
            moved = move_options(*self._origin, change.later)
            self._options = replace(moved, bootstrap=change.addresses or self._options.bootstrap)
        elif self._run is None:  # the remaining cures need a run
            raise change
        elif isinstance(change, DiskFull):
            _log.warning("this peer has left the run until there is room", cause=str(change))
            with activity("waiting for free disk space"):
                await wait_for_room(self._options.home, count_spare_bytes(self._run.config))
        else:  # _Abandoned
            with activity("rebuilding the last state"):
                earlier = await asyncio.to_thread(Predecessor.read, self._run.folder)
                made = await make_successor(earlier, self._options, self._host)
            _log.info(made.describe(earlier))
            self._options = made.options

    def _read_following(self) -> Following | None:
        return read_following(self._home) if self._options.follows else None

    def _pass_over(self, error: PsycheError) -> None:
        """Have a follower skip the run that raised `error`, and wait for another.

        Raises `error` on a peer that follows no owner, or has yet to join the run its operator
        named.
        """
        following = self._read_following()
        if following is None or self._is_first_join:
            raise error
        _log.warning("this run is passed over", run=self._options.run, cause=str(error))
        if not isinstance(error, Unavailable):  # a run that is only out of reach gets another try
            self._refused.add(self._options.run)
        failed = self._options.run
        if self._origin is not None:
            self._options, _ = self._origin
        self._options = replace(self._options, run=None)
        last = self._run
        if last is None or failed == following.run or last.folder.successor.exists():
            return
        if following.has_finished(last.config):  # serve it again meanwhile
            self._options = move_options(self._options, None, last.config)

    @property
    def _is_first_join(self) -> bool:
        """True until the run that the operator named is joined. Its errors go to the operator."""
        return self._run is None and self._options.invite_code is not None

    async def _await_next_run(self) -> RunConfig | None:
        """Move to the followed owner's next run; None if the operator unfollows meanwhile."""
        if (found := await self._find_next_run()) is None:
            return None
        later, addresses = found
        await retire_predecessors(self._home, later, self._host)
        earlier = self._run.config if self._run else None
        self._options = replace(move_options(self._options, earlier, later), bootstrap=addresses)
        return later

    async def _find_next_run(self) -> tuple[RunConfig, tuple[Multiaddr, ...]] | None:
        """Wait for the followed owner's next run and its addresses, or until it is unfollowed."""
        _log.info("waiting for the owner's next run")
        with activity("waiting for the owner's next run"):
            while (following := self._read_following()) is not None:
                wants = partial(self._is_next, following)
                found = await look_for_next_run(
                    self._host, self._home, following, wants, self._on_other_version
                )
                if found is not None:
                    return found
        return None

    def _on_other_version(self, error: VersionError) -> None:
        if self._options.follows:
            self._version_notice.tell(error)

    def _is_next(self, following: Following, config: RunConfig) -> bool:
        is_done = following.has_finished(config) or run_id(config).hex() in self._refused
        return following.is_next(config) and not is_done

    # Within a run

    async def _take_part_in_run(self, stop: asyncio.Event) -> TrainedModel | None:
        self._driver = None
        # An earlier member's inputs mean nothing to the next.
        self._dispatcher.inputs = asyncio.Queue()
        async with AsyncExitStack() as stack:
            services = await finish_unless(stop, self._start(stack))
            return None if services is None else await self._serve(stack, services, stop)

    async def _start(self, stack: AsyncExitStack) -> RunServices:
        """Run the first two stages. All that they open lives on `stack`."""
        home = self._home
        host = self._host
        identity = home.identity()
        certificate = home.certificate(identity, host.clock)
        local = LocalPeer(home, identity, certificate, host, self._dispatcher, self._prompt)
        with activity("connecting"):
            connection = await connect(stack, local, self._options)
            self._run = connection.run
            self._origin = None
            return await open_run(stack, local, connection)

    async def _serve(
        self, stack: AsyncExitStack, services: RunServices, stop: asyncio.Event
    ) -> TrainedModel | None:
        """Run the last two stages beside the watches that can end them, and then leave in order."""
        tree = await stack.enter_async_context(TaskTree())
        await _start_network_tasks(stack, services, tree)
        ended = asyncio.Event()
        tree.start("run", self._drive(services, tree, ended))
        tree.start("stop", forward(stop, ended))
        if services.run.config.run.owner:  # a finished run can get a successor too
            tree.start("later-runs", self._watch_later_runs(services))
        watches = [tree.start(name, watch) for name, watch in self._list_watches(services)]
        try:
            await tree.wait(ended)
        except (DivergenceError, DiskFull, Superseded, LimitReached) as error:
            if self._driver is not None:  # so that no round waits for this peer
                await self._driver.leave(_LEAVING_REASONS[type(error)])
            raise
        except TrainingSpoiled as failure:
            assert self._driver is not None, "only a member trains"
            return await self._give_up(self._driver, failure)
        finally:
            # They end here, so that none interrupts the saving of the result.
            await cancel_all(watches)
        if self._driver is None:
            return None
        result = await self._driver.shut_down(stop)
        if stop.is_set():
            return result
        return await self._hold_result(services, self._driver, tree, result, stop)

    async def _give_up(self, driver: Driver, failure: TrainingSpoiled) -> TrainedModel:
        """Leave a spoiled run, and return an earlier checkpoint as its result.

        A follower hands that result to `keep` and raises `failure`, so that it passes the run over.
        """
        result = await driver.give_up(failure)
        following = self._read_following()
        if following is None:
            return result
        await asyncio.to_thread(self._keep, result)
        if following.run == self._options.run:
            write_following(self._home, replace(following, run=None))
        raise failure

    async def _hold_result(
        self,
        services: RunServices,
        driver: Driver,
        tree: TaskTree,
        result: TrainedModel | None,
        stop: asyncio.Event,
    ) -> TrainedModel | None:
        """Serve a finished run to the members that missed its end, if this peer is meant to.

        If the owner was away at the end, also tell the operator how to get the result to the owner.
        """
        following = self._read_following()
        will_serve = following is not None or self._is_started_to_serve
        if driver.has_final_weights and _is_owner_away(services, driver.state):
            advice = "repeat this command when the owner is back; without a terminal, add --serve"
            if will_serve:
                advice = "leave this peer running until the owner has it"
            _log.warning(
                "the owner was away at the end: this machine holds the result", cure=advice
            )
        if not will_serve:
            return result
        is_kept = following is not None and following.has_finished(services.run.config)
        if result is not None and not is_kept:
            await asyncio.to_thread(self._keep, result)
        await services.advertiser.leave_lan()  # a bare `join` is to find the next run
        tree.start("release", driver.release_trainer())
        if following is None:
            _log.info(_SERVING)
            with activity(_SERVING):
                await tree.wait(stop)
            return result
        await finish_unless(stop, self._serve_until_next_run(services.run.config, tree))
        return None

    async def _serve_until_next_run(self, config: RunConfig, tree: TaskTree) -> None:
        """Raise Superseded for the followed owner's next run; return if it is unfollowed."""
        following = self._read_following()
        if following is not None and following.run == run_id(config).hex():
            write_following(self._home, replace(following, is_finished=True))
        unfollowed = asyncio.Event()

        async def look() -> None:
            if (found := await self._find_next_run()) is not None:
                raise Superseded(config, *found)
            unfollowed.set()

        tree.start("next-run", look())
        await tree.wait(unfollowed)

    async def _drive(self, services: RunServices, tree: TaskTree, ended: asyncio.Event) -> None:
        with activity("catching up with the run"):
            synced = await sync_log(services)
        await retire_predecessors(self._home, services.run.config, self._host)
        self._is_started_to_serve = _is_started_to_serve(services, synced.state)
        driver = self.driver_type(services, synced, restore_member(services, synced), tree)
        driver.start()
        self._driver = driver
        await driver.run(ended)

    def _list_watches(
        self, services: RunServices
    ) -> Iterator[tuple[str, Coroutine[Any, Any, None]]]:
        """Yield the tasks that end this peer's part in a run that is not finished."""
        run = services.run
        following = self._read_following()
        yield "disk", watch_disk(run.options.home, count_spare_bytes(run.config))
        if self._prompt is not None and run.options.tier == 0:
            yield "offer", self._offer_successor(self._prompt)
        # The hours bound only a run that was joined unasked, which has no consent of its own.
        if following is not None and not following.is_finished and not run.folder.consent.exists():
            yield "hours", watch_hours(following, self._host.clock)

    async def _watch_later_runs(self, services: RunServices) -> None:
        """Raise Superseded for the owner's successor, or a later run that may be joined unasked."""
        config = services.run.config

        def wants(other: RunConfig) -> bool:
            if is_successor(other, config):
                return True
            following = self._read_following()
            if following is None or get_number(other) <= get_number(config):
                return False
            options = choose_options(self._options, config, other)
            now_ms = self._host.clock.time_ms()
            return self._is_next(following, other) and is_agreed(following, other, options, now_ms)

        search = RunSearch(
            services.network,
            self._host,
            services.local.peer_id,
            wants,
            on_unwanted=OwnSuccessorNotice(services).examine,
            on_unreadable=self._on_other_version,
        )
        later = await search.find()
        if self._driver is not None:
            await self._driver.wait_for_last_work()
        raise Superseded(config, later)

    async def _offer_successor(self, prompt: Prompt) -> None:
        """Offer to go on in a successor whenever the run loses its quorum, once in each stall.

        Raises _Abandoned if the operator agrees. The question is withdrawn if the stall ends first.
        """
        history = self._dispatcher.history

        def find_lost_quorum() -> events.Stalled | None:
            stall = history.run_history.stall
            return stall if stall and stall.remedy else None  # one without a remedy is a mere wait

        async def wait_for_quorum() -> None:
            while find_lost_quorum() is not None:  # noqa: ASYNC110 (the history has no event)
                await asyncio.sleep(_POLL_S)

        while True:
            if (stall := find_lost_quorum()) is None:
                await asyncio.sleep(_POLL_S)
                continue
            question = f"The run has {stall.cause}. Go on without, in a successor run?"
            asking = asyncio.create_task(confirm(prompt, question))
            ending = asyncio.create_task(wait_for_quorum())
            try:
                await asyncio.wait((asking, ending), return_when=asyncio.FIRST_COMPLETED)
                if asking.done() and asking.result():
                    raise _Abandoned("the operator goes on without a quorum")
                await ending  # after a "no", ask again only in another stall
            finally:
                await cancel_all([asking, ending])


def _is_owners(services: RunServices) -> bool:
    """Return True on a machine that has founded the run, or has its owner's key."""
    is_founder = services.run.config.run.founder == services.local.peer_id
    return is_founder or services.admission.inviter is not None


def _is_owner_away(services: RunServices, state: State) -> bool:
    """Return True if the owner's machine had left or fallen silent by the run's last round."""
    present = {member.peer for member in state.active_members if not member.silent_rounds}
    return not _is_owners(services) and services.run.config.run.founder not in present


def _is_started_to_serve(services: RunServices, state: State) -> bool:
    """Return True if the run is finished at the peer's start, and the peer stays to serve it."""
    is_wanted = services.run.options.serves_result
    if is_wanted is None:  # without --serve, scripts and the Python API must return
        is_wanted = services.local.prompt is not None
    is_member = services.local.peer_id in services.directory.participants()
    if not (is_wanted and is_member and state.phase is Phase.FINISHED):
        return False
    # An owner without the result has come for it, and gets it as at the end of any run.
    held_rounds = {offer.param_round for offer in read_offers(services.run.folder.snapshots)}
    return state.closed_count in held_rounds or not _is_owners(services)


async def _start_network_tasks(
    stack: AsyncExitStack, services: RunServices, tree: TaskTree
) -> None:
    """Subscribe to the run's gossip and start the tasks that do not need the block log."""
    local = services.local
    network = services.network
    inbox = services.inbox
    ours = run_id(services.run.config)
    gossip = await stack.enter_async_context(
        Gossip(
            network.open_mesh(ours),
            local.peer_id,
            ours,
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
        tree.start("knocks", services.admission.inviter.doorman.run(local.prompt))
