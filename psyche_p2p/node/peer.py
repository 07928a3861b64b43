"""The whole peer: from an identity and a bootstrap address to a part in a run, and out again.

What it does in a run is decided by `member.Member`; `Peer._take_part` is the loop that hands it
what happens and carries out what it wants.
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import replace

from psyche_p2p import events
from psyche_p2p.blobs import BlobStore
from psyche_p2p.clock import Clock
from psyche_p2p.config import RunConfig, run_id
from psyche_p2p.consensus import IdentitySigner, Persist, SignatureChecker
from psyche_p2p.coordinator import State, rules_of
from psyche_p2p.coordinator.log_format import begin_log
from psyche_p2p.errors import DivergenceError, Rejected
from psyche_p2p.files import allow_open_files
from psyche_p2p.ids import PeerId, RunId, View
from psyche_p2p.log import get_logger
from psyche_p2p.member.effects import (
    AppendBlock,
    AskForBlocks,
    Effect,
    FetchTargets,
    FetchUpdate,
    ForgetRounds,
    PersistCommitments,
    Report,
    Send,
    SetTimer,
    Stop,
)
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.member.inputs import (
    BlocksReceived,
    HeightTold,
    Input,
    LeaveRequested,
    MessageReceived,
    TimerFired,
)
from psyche_p2p.member.member import Member, MemberConfig, PersistedState
from psyche_p2p.model.spec.schema import schema_hash
from psyche_p2p.net.allocator import keep_freed_memory
from psyche_p2p.net.gossip.anti_entropy import AntiEntropy, Reconciler
from psyche_p2p.net.gossip.pubsub import Gossip, Validation, ignore, validate_sender
from psyche_p2p.net.gossip.statement_pool import StatementPool
from psyche_p2p.net.libp2p.multiaddr import parse_multiaddr
from psyche_p2p.net.mdns import telling_neighbours
from psyche_p2p.net.relay.client import RelayUser
from psyche_p2p.net.tasks import cancel_all
from psyche_p2p.net.transport.auth import MemberTrust
from psyche_p2p.node.consent import Confirm, count_pending_bytes, obtain_consent
from psyche_p2p.node.network.admission import Inviter, Joiner, find_ticket, require_may_begin
from psyche_p2p.node.network.bulk_endpoint import NO_FRONTIER, BulkEndpoint, Credentials, ServedRun
from psyche_p2p.node.network.invite_code import (
    describe_voucher,
    format_invite_code,
    make_invite_code,
    meet_neighbours,
)
from psyche_p2p.node.network.join import (
    announce,
    enter_network,
    find_config,
    find_own_config,
    find_owner_key,
    load_config,
    locate,
    make_join,
    require_own_run,
    seek_admission,
)
from psyche_p2p.node.network.outbox import Outbox
from psyche_p2p.node.network.peer_directory import PeerDirectory
from psyche_p2p.node.network.reachability import reaching
from psyche_p2p.node.options import PeerOptions, Reached, TrustedBlock
from psyche_p2p.node.reporting import (
    phase_event,
    report_step,
    report_traffic,
    say_event,
    standing_event,
)
from psyche_p2p.node.storage.block_log import BlockLog
from psyche_p2p.node.storage.home import Home, RunFolder
from psyche_p2p.node.storage.wal import CommitmentFile, FileWal, open_wal
from psyche_p2p.node.sync.catch_up import (
    BlockPuller,
    compare_later,
    follow_one_log,
    replay_own,
)
from psyche_p2p.node.sync.genesis import (
    Founder,
    OtherPeers,
    find_beginnings,
    require_same_beginning,
)
from psyche_p2p.node.tasks import TaskTree, finish_unless, forward
from psyche_p2p.node.training.checkpoints import is_beginning
from psyche_p2p.node.training.contributions import Contributions
from psyche_p2p.node.training.local_model import LocalModel
from psyche_p2p.node.training.snapshots import limit_to_disk
from psyche_p2p.node.training.trainer_client import TRAINER, TrainerClient
from psyche_p2p.observe.event_log import follow_events
from psyche_p2p.observe.run_history import PeerHistory
from psyche_p2p.train.ipc.messages import Ready
from psyche_p2p.wire import Envelope, Join, PeerRecord, Phase, Vote
from psyche_p2p.wire.messages import Ticket

LINGER_S = 3.0
"""How long a peer stays after the run's end, so that others get the last block from it."""
_LEAVE_S = 2.0
_EARLY = 2048
_WAITING = 4096  # inputs; what gossip brings beyond them is left to anti-entropy
_WAL_HEIGHTS = 32  # decided heights are forgotten in the log of votes so many at a time
_log = get_logger(__name__)


class Peer:
    """One peer of one run; `run` is its whole life, in a home that the caller has locked."""

    def __init__(
        self,
        options: PeerOptions,
        clock: Clock,
        emit: Callable[[events.Event], None],
        confirm: Confirm | None = None,
    ) -> None:
        self._options = options
        self._clock = clock
        self._watchers = emit
        self._confirm = confirm
        """Asks the operator; None without a terminal."""
        self._chronicle = PeerHistory()
        """What was told in this home, by earlier processes, too."""
        self._home = Home(options.home)
        self._history = RoundHistory()
        self._inputs: asyncio.Queue[Input] = asyncio.Queue()
        self._early: deque[Envelope] = deque(maxlen=_EARLY)
        """What came before we took part; nobody may say it a second time."""
        self._began_ms = clock.time_ms()
        self._joined_ms: int | None = None
        """When the log's first join of ours was said, by our own clock."""
        self._timer: asyncio.TimerHandle | None = None
        self._trainer: TrainerClient | None = None
        self._ready: Ready | None = None
        self._founder: Founder | None = None
        self._member: Member | None = None
        self._ticket: Ticket | None = None
        self._inviter: Inviter | None = None
        """Set on the peer that holds the owner's key."""
        self._released = asyncio.Event()
        self._tell_neighbours: Callable[[str], None] | None = None

    async def run(self, stop: asyncio.Event) -> None:
        """Take part until the run is finished or `stop` is set; raises what cannot be mended."""
        keep_freed_memory()
        allow_open_files()
        await asyncio.to_thread(self._recall)
        async with AsyncExitStack() as stack:
            if await finish_unless(stop, self._enter(stack)):
                await self._live(stack, stop)

    def _recall(self) -> None:
        for recorded in follow_events(self._options.events):
            self._chronicle.on_event(recorded)

    # Entering

    async def _enter(self, stack: AsyncExitStack) -> None:
        """Join the network, learn which run it is, and begin to serve it."""
        self._identity = self._home.identity()
        self._me: PeerId = self._identity.peer_id
        self._own = self._home.certificate(self._identity, self._clock)
        options, run_file = self._options, self._options.run_file
        if options.tier is not None:  # it takes seconds to load, whatever the run is
            trainer = TrainerClient(command=options.trainer_command or TRAINER)
            self._trainer = await stack.enter_async_context(trainer)
        config = (
            find_own_config(options) if run_file is None else load_config(run_file, options.run)
        )
        if config is not None:
            self._present(config)
            await self._begin(stack, config)
        known = options if config is None else replace(options, run=run_id(config).hex())
        self._network = await enter_network(stack, known, self._identity, self._emit)
        self._trust = MemberTrust(self._clock)
        if run_file is not None:
            await require_own_run(self._network, options, self._directory_of, self._config)
        if config is None:
            config = await find_config(self._network, options, self._directory_of)
            self._present(config)
            await self._seek_admission()  # before anything of the run is written
            await self._begin(stack, config)
        elif options.bootstrap:
            await self._seek_admission()
        run = self._config.run
        if self._goes_on():
            self._emit(events.Continued(self._config.resume.round))
        self._emit(events.RunFound(self._run_id.hex(), run.name, run.total_rounds))
        await self._open_run(stack)

    def _present(self, config: RunConfig) -> None:
        """Find this peer's ticket. A peer that has no run to ask must be admitted by the rules."""
        self._rules = rules = rules_of(config)
        now_ms = self._clock.time_ms()
        owner = find_owner_key(self._options.run_file, config)
        self._owner = None if owner is None else IdentitySigner(owner, rules.run_id)
        if owner is not None:
            self._inviter = Inviter(owner, rules, self._clock, self._confirm)
        self._ticket = find_ticket(self._options, rules, self._identity, owner, now_ms)
        if not self._options.bootstrap and not self._home.knows(rules.run_id):
            require_may_begin(rules, self._me, self._ticket, now_ms)

    async def _seek_admission(self) -> None:
        """Ask the run's peers, unless this peer has the owner's key or its own log to ask."""
        rules, code = self._rules, self._options.invite_code
        has_log, may_apply = self._home.knows(rules.run_id), bool(code and code.lan_token)
        if self._inviter is not None or (has_log and not may_apply):
            return
        joiner = Joiner(self._identity, rules, self._options, self._ticket)
        directory, now_ms = self._directory_of(rules.run_id), self._clock.time_ms()
        try:
            self._ticket = await seek_admission(self._network, joiner, directory, now_ms)
        except Rejected:
            if not has_log:
                raise

    def _goes_on(self) -> bool:
        """Whether this run begins with a checkpoint of the one that was in this home last."""
        last, ours = self._chronicle.course.run, self._run_id.hex()
        if last is None or last.run_id == ours:
            return False
        runs = (one for one in self._home.known_runs() if last.run_id.startswith(one.root.name))
        return any(is_beginning(one.checkpoints, self._config.resume) for one in runs)

    async def _begin(self, stack: AsyncExitStack, config: RunConfig) -> None:
        """The run is known: the trainer loads its model while the network is entered."""
        self._config = config
        self._run_id = run_id(config)
        self._signer = IdentitySigner(self._identity, self._run_id)
        footprint = await obtain_consent(config, self._options, self._confirm)
        self._folder: RunFolder = self._home.run_folder(self._run_id)
        if not self._options.store_bytes:
            wanted, folder = footprint.store_bytes, self._folder.store
            reserved = count_pending_bytes(footprint, self._folder)
            store_bytes = await asyncio.to_thread(limit_to_disk, wanted, folder, reserved)
            self._options = replace(self._options, store_bytes=store_bytes)
        self._model = LocalModel(
            config, self._options, self._folder, self._me, self._trainer, self._tell
        )
        await self._model.begin(stack)

    async def _open_run(self, stack: AsyncExitStack) -> None:
        """Everything that serves the run before there is anything to say in it."""
        config, options = self._config, self._options
        store = BlobStore.open(self._folder.store, options.store_bytes)
        statements = StatementPool(self._run_id, self._is_member, NO_FRONTIER, self._hear)
        self._served = ServedRun(config, store, statements, self._clock)
        self._served.course = self._chronicle.course
        self._schema = schema_hash(self._served.model_schema)
        self._outbox = Outbox(statements)
        self._user = RelayUser(self._identity, self._run_id)
        self._endpoint = await stack.enter_async_context(
            BulkEndpoint(
                options.listen,
                Credentials(self._user, self._own, self._trust, self._ticket),
                self._served,
                self._clock,
                options.parameters_bytes_per_s,
                self._inviter,
            )
        )
        book = self._endpoint.swarm.book
        book.on_lie = lambda peer, what: self._emit(events.PeerFaulted(peer, what))
        self._directory = self._directory_of(self._run_id)
        self._directory.on_moved.append(book.forgive)
        self._others = OtherPeers(self._served, self._endpoint.joiner_client, self._directory)
        self._contributions = Contributions(
            config, self._schema, store, self._endpoint.swarm, self._directory, self._tell
        )
        stack.push_async_callback(self._contributions.close)
        self._model.open(self._served, self._endpoint, self._directory, self._contributions)
        self._record = await announce(
            self._network, options, config, self._endpoint, self._own, self._emit
        )
        if options.tells_neighbours:
            self._tell_neighbours = await stack.enter_async_context(telling_neighbours(self._me))
        if options.run_file is not None and not self._folder.log.exists():
            self._invite(None)  # the run may need others to begin

    def _directory_of(self, wanted: RunId) -> PeerDirectory:
        async def renew() -> None:
            await self._endpoint.members.renew()

        return PeerDirectory(wanted, self._me, self._network.discovery, self._trust, renew)

    async def _locate(self, record: PeerRecord) -> PeerRecord:
        self._record = await locate(self._network, self._options, self._endpoint, record)
        return self._record

    # Living

    async def _live(self, stack: AsyncExitStack, stop: asyncio.Event) -> None:
        tree = await stack.enter_async_context(TaskTree())
        gossip = await stack.enter_async_context(
            Gossip(
                self._network.daemon,
                self._identity,
                self._run_id,
                self._judge,
                is_member=self._is_member,
            )
        )
        tree.start("directory", self._directory.run())
        tree.start("outbox", self._outbox.run(gossip))
        tree.start("listening", self._listen(gossip))
        tree.start("traffic", report_traffic(self._network.daemon, self._emit))
        parts = (self._network.discovery, self._directory, self._endpoint, self._own)
        tree.start("reach", reaching(self._options, self._user, self._record, self._locate, *parts))
        if self._inviter is not None:
            tree.start("invitations", self._inviter.run())
        ended = asyncio.Event()
        tree.start("run", self._take_part(tree, ended))
        tree.start("stop", forward(stop, ended))
        try:
            await tree.wait(ended)
        except DivergenceError:
            assert self._member is not None
            await self._leave(self._member.state, "diverged")  # so that no round waits for us
            raise
        await self._end(tree, stop)

    async def _take_part(self, tree: TaskTree, ended: asyncio.Event) -> None:
        """Come to the head of the log, then take part: the next input, and all that follows."""
        state = await self._come_to_the_head()
        member = self._join_in(tree, state)
        await self._perform_all(member.start(self._now_ms()))
        while True:
            if member.is_finished:
                ended.set()
            event = await self._inputs.get()
            await self._perform_all(member.handle(event, self._now_ms()))
            self._inputs.task_done()

    async def _perform_all(self, effects: list[Effect]) -> None:
        for effect in effects:
            self._perform(effect)
        await asyncio.sleep(0)  # others have their turn, however much there is to do

    def _perform(self, effect: Effect) -> None:
        """One thing that the member wants done."""
        match effect:
            case Persist(record):
                self._wal.append(record)
                self._wal.note_whole()  # whoever does not remember yet says nothing
            case PersistCommitments(commitments):
                self._commitments.write(commitments)
            case Send(envelope):
                self._outbox.send(envelope)
            case AppendBlock():
                self._append(effect)
            case FetchUpdate() | FetchTargets():
                self._contributions.look_at(effect)
            case ForgetRounds():
                self._contributions.forget_rounds(effect)
            case AskForBlocks(peer):
                self._puller.pull_from(peer)
            case SetTimer(time_ms):
                self._set_timer(time_ms)
            case Report(event):
                self._tell(event)
            case Stop(error):
                raise error
            case _:
                self._model.perform(effect)

    # Coming to the head of the log

    async def _come_to_the_head(self) -> State:
        """Find or found the beginning of the run, then replay and fetch what came since."""
        self._ready = await self._model.loaded()
        self._commitments = CommitmentFile(self._folder.commitments)
        self._wal = open_wal(self._folder.wal, self._run_id)
        self._log = log = await self._open_log(self._wal)
        self._served.head, self._served.log = log.head, log
        state = replay_own(log, self._note_past)
        if not self._config.run.owner:  # else a later block may admit or pardon this peer
            self._require_welcome(state)
        await require_same_beginning(
            log.head, self._config, self._ready, self._schema, self._others
        )
        self._follow(state)
        await self._directory.look_patiently()
        state = await follow_one_log(
            state,
            log,
            self._endpoint.joiner_client,
            list(self._directory.join_endpoints().values()),
            self._options.trusted_block,
            self._note_past,
        )
        self._follow(state)
        self._require_welcome(state)
        return state

    def _follow(self, state: State) -> None:
        """Update which peers are trusted and served."""
        self._directory.follow(state)
        gatekeeper = self._endpoint.gatekeeper
        if state.is_delegate(self._me) and gatekeeper.roster.accounts.find(self._me) is None:
            _log.info(
                "joined as a delegate: one machine of a member trains at a time, the rest stand by",
                member=state.principal_of(self._me),
            )
        gatekeeper.roster = state.roster

    def _require_welcome(self, state: State) -> None:
        state.roster.require_welcome(self._me, self._ticket, self._clock.time_ms())

    def _note_past(self, state: State) -> None:
        account = state.find_account(self._me)
        if account is None:
            self._joined_ms = None
        elif self._joined_ms is None:
            self._joined_ms = account.nonce
        self._history.on_state(state)

    async def _open_log(self, wal: FileWal) -> BlockLog:
        """The run's log on this disk; if there is none, the one that the run begins with."""
        if self._folder.log.exists():
            return BlockLog.open(self._folder.log)
        self._founder = Founder(
            self._config,
            self._signer,
            self._make_join(),
            self._tell_as_founder,
            wal,
            self._others,
            self._clock,
        )
        for envelope in self._early:  # said while our trainer was loading
            self._founder.on_envelope(envelope)
        meeting = self._meet_neighbours()
        try:
            head = await self._founder.run(
                lambda: find_beginnings(self._config, self._ready, self._schema)
            )
        finally:
            await cancel_all(meeting)
        self._founder = None
        begin_log(head)  # what cannot be opened again is not written
        _log.info("the run has begun", founders=len(head.genesis.founders))
        return BlockLog.create(self._folder.log, head)

    def _meet_neighbours(self) -> list[asyncio.Task[None]]:
        """Look for other founders near us, if the operator lets the local network know of us."""
        if not self._options.tells_neighbours:
            return []
        meet = self._network.discovery.hear_of
        return [asyncio.create_task(meet_neighbours(self._run_id, meet))]

    def _tell_as_founder(self, said: Envelope | events.Event) -> None:
        """Tell everyone; the run's owner, if we have its key, signs the same beginning as we."""
        if isinstance(said, events.Event):
            self._tell(said)
            return
        self._outbox.send(said)
        if self._owner is not None and isinstance(said.message, Vote):
            owners = self._owner.seal(said.message)
            self._outbox.send(owners)
            self._hear(owners)

    def _was_here(self, state: State) -> bool:
        """Whether this identity took part before, and may have said what it does not remember.

        Its account is forgotten only when all that it could have spoken of is long decided. One
        that this process asked for itself, while the run began, binds nobody.
        """
        is_authority = self._me in state.rules.authorities and state.height > 0
        return is_authority or (self._joined_ms is not None and self._joined_ms < self._began_ms)

    # Taking part

    def _join_in(self, tree: TaskTree, state: State) -> Member:
        """The member, and everything that brings it news or carries out what it wants."""
        was_here = self._was_here(state)
        if self._wal.has_founded(state.genesis) or not was_here:
            self._wal.note_whole()
        commitments = self._commitments.load(may_be_lost=was_here and bool(state.open_rounds))
        self._signer = replace(self._signer, genesis=state.genesis)
        self._contributions.genesis = state.genesis
        setting = MemberConfig(
            self._signer,
            self._make_join(),
            self._config.distillation,
            SignatureChecker(state.genesis),
            self._clock.time_ms() - self._now_ms(),
        )
        written = PersistedState(self._wal.load(), commitments, self._wal.is_whole)
        member = Member(setting, state, self._history, written)
        self._model.join_in(member, tree)
        self._puller = BlockPuller(
            member, self._endpoint, self._directory, tree, self._tell, self._inputs.join
        )
        self._served.follow(state, View(0))
        if state.height:
            self._invite(TrustedBlock(state.height, state.block_hash))
        self._emit(phase_event(state))
        self._emit(standing_event(state))
        tree.start("anti-entropy", self._compare_with_others())
        tree.start("log-watch", self._puller.watch())
        if not self._directory.join_endpoints():
            client = self._endpoint.joiner_client
            tree.start("one-log", compare_later(self._log, client, self._directory))
        self._member = member
        while self._early:
            self._hear(self._early.popleft())
        return member

    async def _compare_with_others(self) -> None:
        """Anti-entropy with one member after the other, for ever."""
        statements = self._served.statements
        core = AntiEntropy(
            statements, self._config.network.anti_entropy_s, random.SystemRandom().choice
        )
        self._directory.on_moved.append(core.forgive)
        reconciler = Reconciler(
            statements,
            core,
            self._endpoint.client,
            self._clock,
            self._directory.members,
            lambda _, blocks: self._tell(BlocksReceived(blocks)),
            lambda peer, height: self._tell(HeightTold(peer, height)),
        )
        await reconciler.run()

    def _append(self, step: AppendBlock) -> None:
        """Store a decided block, and let everyone who looks at the run's state know it."""
        height, state = step.decided.block.height, step.after
        self._log.append(step.decided)
        if height % _WAL_HEIGHTS == 0:
            self._wal.forget_through(height)
        for event in report_step(step.before, state, step.decided.block):
            self._tell(event)
        self._follow(state)
        known = TrustedBlock(height, state.block_hash)
        if state.phase is Phase.TRAIN and step.before.phase is not Phase.TRAIN:
            _log.info("others can make sure of this run", trusted_block=str(known))
            self._invite(known)
        elif self._inviter is not None and self._inviter.take_spent_voucher(state.roster):
            self._invite(known)
        assert self._member is not None, "it decided the block"
        self._served.follow(state, self._member.view)
        if not any(one.peer == self._me for one in state.active_members):
            self._released.set()

    def _invite(self, known: TrustedBlock | None) -> None:
        """Publish the run's invite code. Only the terminal gets one that holds an invitation."""
        is_reached = self._options.reach.how is not Reached.RELAY
        own = (f"{address}/p2p/{self._me}" for address in self._record.addresses if is_reached)
        addresses = (*map(parse_multiaddr, own), *self._options.bootstrap[:1])
        code = make_invite_code(self._run_id, addresses, known)
        if code is None:
            return
        members, inviter, text = self._config.members, self._inviter, format_invite_code(code)
        self._emit(events.Invited(text, "open" if members.open else "invitation"))
        founders = 0 if known else members.init_min_members - 1
        if inviter is not None and (founders or not members.open):
            voucher = inviter.find_voucher(self._endpoint.gatekeeper.roster, max(1, founders))
            secret = format_invite_code(replace(code, voucher=voucher))
            _log.info(f"this code {describe_voucher(voucher)}: psyche-peer join {secret}")
        elif members.open:
            _log.info(f"others join with: psyche-peer join {text}")
        if self._tell_neighbours is not None:
            token = b"" if inviter is None else inviter.lan_token
            self._tell_neighbours(format_invite_code(replace(code, lan_token=token)))

    def _set_timer(self, time_ms: int) -> None:
        if self._timer is not None:
            self._timer.cancel()
        # a little later than asked: agreement compares whole milliseconds
        delay_s = max(0, time_ms - self._now_ms()) / 1000 + 0.001
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(delay_s, self._tell, TimerFired())

    # Leaving

    async def _end(self, tree: TaskTree, stop: asyncio.Event) -> None:
        """Leave in order: say so if the run goes on, or stay a moment for those behind us."""
        member = self._member
        if member is None:
            return
        if not member.is_finished:
            _log.info("leaving")
            await self._leave(member.state, "told to stop")
            return
        clock = asyncio.get_running_loop().time
        until_s = clock() + LINGER_S
        await self._finish_work(tree, stop)
        self._emit(events.Finished(self._history.closed_count))
        _log.info("the run is finished", rounds=self._history.closed_count)
        await self._model.deliver(stop)
        with suppress(asyncio.TimeoutError):
            await asyncio.wait_for(stop.wait(), max(0.0, until_s - clock()))

    async def _finish_work(self, tree: TaskTree, stop: asyncio.Event) -> None:
        """Have the last parameters measured and written, unless we are told to stop.

        That may need others who have left, and so never end.
        """
        over = asyncio.Event()

        async def finish() -> None:
            await self._model.drain()
            over.set()

        tree.start("last work", finish())
        tree.start("stop of the last work", forward(stop, over))
        await tree.wait(over)

    async def _leave(self, state: State, reason: str) -> None:
        """Say that we go, and give the others a moment to note it."""
        self._tell(LeaveRequested(reason))
        if any(one.peer == self._me for one in state.active_members):
            self._released.clear()
            try:
                await asyncio.wait_for(self._released.wait(), _LEAVE_S)
            except asyncio.TimeoutError:
                _log.info("left before the others noted it: they will notice")

    # What arrives

    async def _listen(self, gossip: Gossip) -> None:
        while True:
            envelope = await gossip.receive()
            is_room = self._inputs.qsize() < _WAITING
            # the pool hands on what is new to it
            if is_room and not self._served.statements.add(envelope):
                self._hear(envelope)

    def _hear(self, envelope: Envelope) -> None:
        """A message whose signature has been checked."""
        if self._member is not None:
            self._tell(MessageReceived(envelope))
            return
        self._early.append(envelope)
        if self._founder is not None:
            self._founder.on_envelope(envelope)

    def _tell(self, news: Input | events.Event) -> None:
        """Tell the member, or whoever watches this peer."""
        if isinstance(news, events.Event):
            self._emit(news)
            say_event(news, self._chronicle.course)
        else:
            self._inputs.put_nowait(news)

    def _emit(self, event: events.Event) -> None:
        """Tell whoever watches, and keep what visitors of the run are told."""
        self._chronicle.on_event(events.Recorded(self._clock.time_ms(), event))
        self._watchers(event)

    def _judge(self, envelope: Envelope) -> Validation:
        if self._member is not None and not envelope.is_of(self._member.state.genesis):
            return ignore("said in another founding of this run")
        is_member = self._is_member(envelope.sender)
        return validate_sender(envelope, self._config.run.owner, is_member=is_member)

    def _is_member(self, peer: PeerId) -> bool:
        """Whether it is one; before we take part, whether it may be."""
        if self._member is not None:
            return self._member.is_member(peer)
        rules = self._rules
        return rules.is_open or rules.owner is not None or rules.names(peer)

    def _make_join(self) -> Join:
        """Our request to take part."""
        join = make_join(self._options, self._ready, self._own.fingerprint, self._schema)
        return replace(join, ticket=self._ticket)

    def _now_ms(self) -> int:
        return int(self._clock.monotonic_s() * 1000)
