"""Third stage of a peer: sign or fetch the genesis, then replay and fetch the block log."""

import asyncio
from dataclasses import dataclass, replace

from psyche_p2p.common.events import Stalled
from psyche_p2p.common.ids import PeerId
from psyche_p2p.common.log import activity, get_logger
from psyche_p2p.config import run_id
from psyche_p2p.consensus import compute_time_scale
from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.log_format import LogHead, begin_log, sign_genesis
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.net.tasks import cancel_all
from psyche_p2p.node.blocks.catch_up import follow_one_log, replay_own
from psyche_p2p.node.blocks.genesis import OtherPeers, make_genesis, require_matching_genesis
from psyche_p2p.node.founding import BEGIN_ANEW, record_founding
from psyche_p2p.node.joining.tokenizer import TokenizerFetcher
from psyche_p2p.node.services import RunServices
from psyche_p2p.node.status.stalls import MOVING, advise_continuing
from psyche_p2p.node.storage.block_log import BlockLog
from psyche_p2p.node.storage.log_backup import read_backup
from psyche_p2p.node.storage.wal import CommitmentFile, FileWal, open_wal
from psyche_p2p.node.succession.inheritance import Inheritance
from psyche_p2p.training.ipc.messages import Ready

_POLL_S = 1.0
_LOST_BLOCKS_POLL_S = 5.0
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
    is_compared: bool
    """False if the check for forks had no peer to ask, or left out one that did not answer."""


class ReplayObserver:
    """Observer of each state of the block log during sync."""

    def __init__(self) -> None:
        self.history = RoundHistory()
        self._height = 0

    def on_state(self, state: State) -> None:
        if state.height != self._height + 1:  # the log has skipped to an anchor
            self.history = RoundHistory()
        self._height = state.height
        self.history.on_state(state)


def has_taken_part(peer: PeerId, state: State) -> bool:
    """Return whether the log shows that a peer has been in the run before.

    Call it before the peer's present process asks to join. The log drops an account only after
    everything that its peer could have signed is long decided.
    """
    return state.find_account(peer) is not None


async def sync_log(services: RunServices) -> SyncedLog:
    """Wait for the model to load, then bring the local block log to the run's head."""
    config = services.run.config
    folder = services.run.folder
    served = services.served
    client = services.endpoint.joiner_client
    directory = services.directory
    others = OtherPeers(served, client, directory)
    replay = ReplayObserver()
    if folder.read_permit() and not folder.log.exists():
        _invite_before_founding(services)
    inheritance = Inheritance(served, folder)
    ready = await _wait_for_model(services, inheritance)
    commitments = CommitmentFile(folder.commitments)
    wal = open_wal(folder.wal, run_id(config))
    if folder.read_permit():
        await _use_permit(services, ready, wal)
    log = await _open_log(services, others)
    served.head = log.head
    served.log = log
    state = replay_own(log, replay.on_state)
    state = await _fetch_lost_blocks(services, state, log, wal, replay)
    if not config.run.owner:  # with an owner, a later block may admit or pardon this peer
        _require_welcome(services, state)
    await require_matching_genesis(log.head, config, ready, services.schema, others)
    await inheritance.adopt(log.head.genesis, replay.history)
    # The directory trusts the members of the last state that it was shown.
    services.follow(state)
    await directory.refresh_with_retries()
    # Before the log's head is sought, which would be stale after a long download.
    entropy = services.local.host.entropy
    fetcher = TokenizerFetcher(served.run_id, client, directory.join_endpoints, entropy)
    await services.run.model.obtain_tokenizer(served, fetcher)
    if not others.silent:  # else the search for the genesis has just waited for them
        await others.call_roll()
    contacts = others.list_contacts()
    trusted = services.run.options.trusted_block
    if not contacts and trusted is not None and trusted.height > log.height:
        # this peer cannot begin without that block, so the silent ones get more time
        contacts = list(directory.join_endpoints().values())
    state = await follow_one_log(state, log, client, contacts, trusted, replay.on_state)
    log.back_up(state)
    services.endpoint.gatekeeper.is_synced = True
    services.follow(state)
    _require_welcome(services, state)
    # If in doubt, a peer counts as returning: one that is taken for new votes without a WAL.
    is_founder = config.run.founder == services.local.peer_id
    has_run_here = folder.commitments.exists()  # a log that has lost blocks may not show it
    is_returning = is_founder or has_run_here or has_taken_part(services.local.peer_id, state)
    is_compared = bool(contacts) and not others.silent
    return SyncedLog(state, replay.history, log, wal, commitments, ready, is_returning, is_compared)


async def _wait_for_model(services: RunServices, inheritance: Inheritance) -> Ready | None:
    """Wait for the trainer, and meanwhile rebuild a successor's initial state if this home can."""
    rebuild = inheritance.rebuild(services.run.options, services.local.host.make_trainer)
    rebuilding = asyncio.create_task(rebuild, name="rebuild")
    try:
        ready = await services.run.model.wait_until_loaded(services.served)
        with activity("rebuilding the last state"):
            await rebuilding
        return ready
    finally:
        await cancel_all([rebuilding])


def _invite_before_founding(services: RunServices) -> None:
    """Publish the invite code now, so that friends load their models while this peer loads its."""
    # The log has no block yet, so there is no revocation or ban to catch up with.
    services.endpoint.gatekeeper.is_synced = True
    if (inviter := services.admission.inviter) is not None:
        inviter.shared.follow(services.endpoint.gatekeeper.roster)
    awaited = services.run.config.members.init_min_members - 1
    services.advertiser.publish_invite_code(None, awaited)


async def _open_log(services: RunServices, others: OtherPeers) -> BlockLog:
    """Open the local log, or begin one with the genesis of its backup or of the run's peers."""
    path = services.run.folder.log
    if path.exists():
        return BlockLog.open(path)
    if (backup := read_backup(path)) is not None:
        return BlockLog.create(path, backup.head)
    return BlockLog.create(path, await _wait_for_genesis(services, others))


async def _fetch_lost_blocks(
    services: RunServices, state: State, log: BlockLog, wal: FileWal, replay: ReplayObserver
) -> State:
    """If the log has lost blocks, poll the run's peers until it has the needed ones again.

    It needs the blocks up to its backup, or up to the one before the WAL's oldest record if that is
    lower. A member that started from an earlier block could not vote, and would load old weights.
    """
    if log.backup is None or state.height >= log.backup.height:
        return state
    needed = min([log.backup.height, *(record.height - 1 for record in wal.load())])
    client = services.endpoint.joiner_client
    dispatch = services.local.dispatcher.dispatch
    is_stalled = False
    while True:
        await services.directory.refresh_with_retries()
        contacts = list(services.directory.join_endpoints().values())
        state = await follow_one_log(state, log, client, contacts, None, replay.on_state)
        if state.height >= needed:
            break
        if not is_stalled:
            cause = (
                "this peer's block log is damaged: waiting for a peer that has block "
                f"{state.height + 1}"
            )
            remedy = f"if no peer has it: {advise_continuing(services.run.options.home)}"
            dispatch(Stalled(cause, remedy, "damaged files"))
            is_stalled = True
        await asyncio.sleep(_LOST_BLOCKS_POLL_S)
    if is_stalled:
        dispatch(MOVING)
    return state


def _require_welcome(services: RunServices, state: State) -> None:
    local = services.local
    state.roster.require_welcome(local.peer_id, services.admission.ticket, local.clock.time_ms())


async def _use_permit(services: RunServices, ready: Ready | None, wal: FileWal) -> None:
    """Sign and store the genesis, and delete the permit that allowed it (`founding.py`).

    The genesis is served only afterwards, so any step may safely be repeated after a crash.
    """
    run = services.run
    local = services.local
    if not run.folder.log.exists():
        assert ready is not None, "a founder is a trainer"
        join = replace(services.make_join(ready), nonce=local.clock.time_ms())
        genesis = await make_genesis(run.config, ready, local.identity, join)
        head = sign_genesis(run.config, genesis, local.identity)
        begin_log(head)  # validate first: never write a log that cannot be opened again
        # Nothing can have been signed before the genesis, so both empty files are complete.
        wal.note_whole()
        CommitmentFile(run.folder.commitments).write(())
        BlockLog.create(run.folder.log, head).close()
    if run.options.run_file is not None:
        record_founding(run.options.run_file, run.config)
    run.folder.delete_permit()
    _log.debug("the run is founded", run_id=run_id(run.config).hex())


async def _wait_for_genesis(services: RunServices, others: OtherPeers) -> LogHead:
    """Poll the run's peers until one has the founder's genesis."""
    await services.directory.refresh_with_retries()
    await others.call_roll()
    if (head := await others.fetch_genesis(services.local.host.entropy)) is not None:
        return head
    if services.run.config.run.founder == services.local.peer_id:
        _log.warning(
            "this peer founded the run and has lost its log: waiting for a peer that has it",
            remedy=f"if none is left, {BEGIN_ANEW}",
        )
    else:
        _log.info("waiting for the run's founder")
    with activity("waiting for the run to begin"):
        while head is None:
            await asyncio.sleep(
                _POLL_S * compute_time_scale(len(services.directory.join_endpoints()))
            )
            if others.silent:  # the founder may be one of them
                await others.call_roll()
            head = await others.fetch_genesis(services.local.host.entropy)
    return head
