"""Third stage of a peer: find or create the genesis, then replay and fetch the block log."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from functools import partial

from psyche_p2p import events
from psyche_p2p.config import run_id
from psyche_p2p.consensus import IdentitySigner
from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.log_format import LogHead, begin_log
from psyche_p2p.coordinator.state.rules import require_supported
from psyche_p2p.ids import PeerId
from psyche_p2p.log import activity, get_logger
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.net.tasks import cancel_all
from psyche_p2p.node.network.invite_code import discover_lan_peers
from psyche_p2p.node.services import RunServices
from psyche_p2p.node.storage.block_log import BlockLog
from psyche_p2p.node.storage.wal import CommitmentFile, FileWal, open_wal
from psyche_p2p.node.sync.catch_up import follow_one_log, replay_own
from psyche_p2p.node.sync.genesis import Founder
from psyche_p2p.node.sync.genesis_inputs import (
    OtherPeers,
    compute_genesis_inputs,
    require_matching_genesis,
)
from psyche_p2p.train.ipc.messages import Ready
from psyche_p2p.wire import Envelope, Vote

_log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class SyncedLog:
    """The state at the head of the block log, and this peer's files that go with it."""

    state: State
    history: RoundHistory
    log: BlockLog
    wal: FileWal
    commitments: CommitmentFile
    ready: Ready | None
    """The trainer's report on the loaded model; None for a witness."""
    is_returning: bool
    """True if an earlier process with this identity may have signed statements in the run."""


class Replay:
    """Observer of each state of the block log during sync."""

    def __init__(self, peer: PeerId) -> None:
        self._peer = peer
        self.history = RoundHistory()
        self._height = 0
        self._joined_ms: int | None = None
        """Time of the join that opened this peer's account, by this peer's own clock."""

    def on_state(self, state: State) -> None:
        if state.height != self._height + 1:  # the log has skipped to an anchor
            self.history = RoundHistory()
        self._height = state.height
        account = state.find_account(self._peer)
        if account is None:
            self._joined_ms = None
        elif self._joined_ms is None:
            self._joined_ms = account.nonce
        self.history.on_state(state)

    def is_returning(self, state: State, started_ms: int) -> bool:
        """Return whether this identity took part before the process started at `started_ms`.

        An account is dropped only after everything it could have signed for is long decided. An
        account that this process requested itself, during genesis, does not count.
        """
        is_authority = self._peer in state.rules.authorities and state.height > 0
        return is_authority or (self._joined_ms is not None and self._joined_ms < started_ms)


async def sync_log(services: RunServices, started_ms: int) -> SyncedLog:
    """Wait for the model to load, then bring the local block log to the run's head."""
    config, folder, served = services.run.config, services.run.folder, services.served
    client, directory = services.endpoint.joiner_client, services.directory
    others, replay = OtherPeers(served, client, directory), Replay(services.local.peer_id)
    ready = await services.run.model.wait_until_loaded(served)
    commitments = CommitmentFile(folder.commitments)
    wal = open_wal(folder.wal, run_id(config))
    if folder.log.exists():
        log = BlockLog.open(folder.log)
    else:
        with activity("waiting for the run to begin"):
            head = await run_genesis(services, ready, wal, others)
        begin_log(head)  # validate first: never write a log that cannot be opened again
        _log.info("the run has begun", founders=len(head.genesis.founders))
        log = BlockLog.create(folder.log, head)
    served.head, served.log = log.head, log
    state = replay_own(log, replay.on_state)
    if not config.run.owner:  # with an owner, a later block may admit or pardon this peer
        _require_welcome(services, state)
    await require_matching_genesis(log.head, config, ready, services.schema, others)
    services.follow(state)
    await directory.refresh_with_retries()
    contacts, trusted = (
        list(directory.join_endpoints().values()),
        services.run.options.trusted_block,
    )
    state = await follow_one_log(state, log, client, contacts, trusted, replay.on_state)
    services.follow(state)
    _require_welcome(services, state)
    is_returning = replay.is_returning(state, started_ms)
    return SyncedLog(state, replay.history, log, wal, commitments, ready, is_returning)


def _require_welcome(services: RunServices, state: State) -> None:
    local = services.local
    require_supported(state.rules)
    state.roster.require_welcome(local.peer_id, services.admission.ticket, local.clock.time_ms())


async def run_genesis(
    services: RunServices, ready: Ready | None, wal: FileWal, others: OtherPeers
) -> LogHead:
    """Agree on a genesis with the other founders, or fetch the one that exists already."""
    config, local, inbox = services.run.config, services.local, services.inbox
    signer, join = IdentitySigner(local.identity, run_id(config)), services.make_join(ready)
    founder = Founder(config, signer, join, partial(_publish, services), wal, others, local.clock)
    inbox.on_early = founder.on_envelope
    for envelope in inbox.early:  # received while the trainer was loading
        founder.on_envelope(envelope)
    lan_search = []
    if services.run.options.advertises_on_lan:
        on_found = services.network.discovery.add_known_addresses
        lan_search.append(asyncio.create_task(discover_lan_peers(run_id(config), on_found)))
    try:
        head = await founder.run(lambda: compute_genesis_inputs(config, ready, services.schema))
    finally:
        await cancel_all(lan_search)
    inbox.on_early = None
    return head


def _publish(services: RunServices, message: Envelope | events.Event) -> None:
    """Send a founder's envelope or emit its event. The owner's key, if here, co-signs each vote."""
    if isinstance(message, events.Event):
        services.local.dispatcher.dispatch(message)
        return
    services.outbox.send(message)
    owner = services.admission.owner
    if owner is not None and isinstance(message.message, Vote):
        owner_vote = owner.seal(message.message)
        services.outbox.send(owner_vote)
        services.inbox.on_envelope(owner_vote)
