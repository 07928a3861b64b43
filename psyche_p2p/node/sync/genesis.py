"""Genesis: how the first peers of a run agree on its initial state.

Each peer gossips its join, and repeats it for later arrivals. Once enough trainers are ready and no
new one has come for a while, they sign the same genesis (`consensus.GenesisCeremony`). Peers that
the run would not admit are not counted. In a run with authorities, the first authority writes the
genesis alone and all others fetch it.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from typing import Protocol

from psyche_p2p.clock import Clock
from psyche_p2p.config import RunConfig
from psyche_p2p.consensus import (
    Broadcast,
    GenesisCeremony,
    Persist,
    Signer,
    compute_slowdown,
    find_needed_owner,
)
from psyche_p2p.coordinator import Roster, Signed, genesis_hash, rules_of
from psyche_p2p.coordinator.log_format import LogHead
from psyche_p2p.coordinator.mempool import RefusedJoins
from psyche_p2p.coordinator.state.rules import require_admissible, require_timely
from psyche_p2p.coordinator.state.signed import trust
from psyche_p2p.errors import Rejected
from psyche_p2p.events import JoinRefused
from psyche_p2p.ids import BlockHash, PeerId, SchemaHash, short_id
from psyche_p2p.log import get_logger
from psyche_p2p.net.tasks import cancel_all
from psyche_p2p.node.storage.wal import FileWal
from psyche_p2p.node.sync.genesis_inputs import NO_MANIFEST, GenesisInputs
from psyche_p2p.wire import Envelope, Join, Vote
from psyche_p2p.wire.commands import Admit, Genesis
from psyche_p2p.wire.messages import Role

_TICK_S = 0.25
_RESEND_S = 1.0
_POLL_S = 1.0
_RENEW_S = 10.0
_FORGET_MS = 25_000  # a peer whose join has not been renewed for so long is not ready any more
_ATTEMPT_MS = 4000
_HOLD_MS = 3000  # so close to founding, a renewed join would change the genesis
_RENEW_TOGETHER_S = 20.0
_STEADY_MS = 2000
"""Minimum time between different joins of a peer, or founders would see different ones."""
EARLY_VOTES = 256
MAX_READY = 1024  # four times as many as a run can have members
MAX_DOCUMENTS = 32
_LONGEST_WAIT = 4  # multiples of the wait for more peers, however many keep arriving
_REPORT_S = 10.0
_EXPLAIN_S = 2.0  # blocks the genesis loop, so it must be too short for joins to expire
_MAX_WARNINGS = 4
_log = get_logger(__name__)


class Others(Protocol):
    """Other peers as a source of the genesis."""

    async def fetch_genesis(self) -> LogHead | None:
        """Return the log head that most peers report; None if no peer has one."""

    async def poll_genesis(self) -> LogHead | None:
        """Like `fetch_genesis`, but ask only a few peers unless one of them has a log."""

    async def explain(self, peer: PeerId, schema: SchemaHash) -> str:
        """Explain why a peer with this schema would sign another genesis; '' if unknown."""


class Founder:
    """One peer's side of the genesis protocol."""

    def __init__(
        self,
        config: RunConfig,
        signer: Signer,
        join: Join,
        publish: Callable[[Envelope | JoinRefused], None],
        wal: FileWal,
        others: Others,
        clock: Clock,
    ) -> None:
        """`publish` gossips an envelope or emits an event."""
        self._config = config
        self._rules = rules_of(config)
        self._signer = signer
        self._join = join
        self._publish = publish
        self._wal = wal
        self._others = others
        self._clock = clock
        self._inputs: GenesisInputs | None = None
        self._owner = find_needed_owner(config)
        self._founding = GenesisCeremony(signer, _ATTEMPT_MS, self._owner)
        self._founding.restore(wal.load())
        self._ready: dict[PeerId, tuple[Signed, int]] = {}
        self._ready_since_ms = self._now_ms
        self._enough_since_ms: int | None = None
        self._refused = RefusedJoins()
        self._unstable: dict[PeerId, int] = {}
        """Peers that changed their join too soon, and when; not founders until that expires."""
        self._documents: dict[BlockHash, Genesis] = {}
        self._founders_seen: frozenset[PeerId] = frozenset()
        self._disagreed: list[PeerId] = []
        """The peers that disagreed with our genesis at the last report."""
        self._votes: deque[Envelope] = deque(maxlen=EARLY_VOTES)
        """Includes votes of peers that are not ready yet, since gossip does not redeliver."""

    @property
    def _now_ms(self) -> int:
        return int(self._clock.monotonic_s() * 1000)

    def on_envelope(self, envelope: Envelope) -> None:
        """Handle a join or a vote for a genesis."""
        if isinstance(envelope.message, Join):
            self._on_join(envelope)
        elif isinstance(envelope.message, Vote):
            self._on_vote(envelope)

    def _on_join(self, envelope: Envelope) -> None:
        sender, join = envelope.sender, envelope.message
        signed = Signed(sender, join, envelope.signature)
        try:
            self._require_founder(sender, join)
            require_admissible(self._rules, join.schema_hash, _admit(signed), trust)
            require_timely(join.nonce, self._clock.time_ms())  # the newest becomes the run's time
        except Rejected as rejected:
            self._refuse(sender, rejected.cause)
            return
        if sender not in self._ready:
            if len(self._ready) >= MAX_READY and sender != self._signer.peer:
                return  # joins that are not repeated expire soon and free a place
            self._ready_since_ms = self._now_ms
        else:
            known, _ = self._ready[sender]
            if abs(join.nonce - known.message.nonce) < _STEADY_MS and join != known.message:
                self._unstable[sender] = self._now_ms
            if join.nonce < known.message.nonce:
                return  # a replay of an older join
        self._ready[sender] = (signed, self._now_ms)
        self._note_enough()

    def _require_founder(self, peer: PeerId, join: Join) -> None:
        """Founders vote at once, so even an open run, if it has an owner, takes invited ones."""
        roster = Roster(self._rules).admit_founder(peer, join.ticket, self._clock.time_ms())
        if self._owner is not None and not roster.is_full_member(peer):
            raise Rejected(f"{short_id(peer)} has no invitation, and joins once the run has begun")

    def _refuse(self, peer: PeerId, cause: str) -> None:
        self._refused.note(peer, cause)
        for refused in self._refused.take():
            self._publish(refused)

    def _on_vote(self, envelope: Envelope) -> None:
        sender, rules = envelope.sender, self._rules
        is_anyone_a_founder = rules.is_open and self._owner is None
        is_known = sender in self._ready or rules.names(sender)
        if sender in rules.denylist or not (is_known or is_anyone_a_founder):
            return
        self._votes.append(envelope)
        self._founding.on_message(envelope)
        self._perform_effects()

    async def run(self, find_ours: Callable[[], Awaitable[GenesisInputs | None]]) -> LogHead:
        """Return the log head: an existing one from other peers, or one agreed on now."""
        head = await self._others.fetch_genesis()
        if head is not None:
            return head
        try:
            self._require_founder(self._signer.peer, self._join)
        except Rejected:  # the log may still admit this peer, or give the reason not to
            _log.info("waiting for the run's founders")
            return await self._ask_others()
        self._inputs = await find_ours()
        can_found = self._inputs is not None or Role.TRAINER not in self._join.roles
        if not can_found:
            _log.info("waiting for a peer that has the checkpoint which this run begins with")
        asking = asyncio.create_task(self._ask_others())
        try:
            return await self._found(asking, can_found=can_found)
        finally:
            await cancel_all([asking])

    async def _ask_others(self) -> LogHead:
        """Poll peers until they report a genesis. Runs as a task, since a peer may hang."""
        while True:
            head = await self._others.poll_genesis()
            if head is not None:
                return head
            await asyncio.sleep(_POLL_S * compute_slowdown(len(self._ready)))

    async def _found(self, asking: asyncio.Task[LogHead], *, can_found: bool) -> LogHead:
        joined_at = sent_at = reported_at = float("-inf")
        while not asking.done():
            now_s = self._now_ms / 1000
            if can_found and self._is_time_to_renew(now_s - joined_at):
                joined_at = sent_at = now_s
                own = self._send_join()
            if can_found and now_s - sent_at >= _RESEND_S * compute_slowdown(len(self._ready)):
                sent_at = now_s
                self._publish(own)
            head = self._try_to_found()
            if head is not None:
                # the others may have agreed on a genesis without this peer meanwhile
                return await self._others.fetch_genesis() or head
            if now_s - reported_at >= _REPORT_S:
                reported_at = now_s
                await self._report()
            await asyncio.sleep(_TICK_S)
        return asking.result()

    def _send_join(self) -> Envelope:
        envelope = self._signer.seal(replace(self._join, nonce=self._clock.time_ms()))
        self._on_join(envelope)
        self._publish(envelope)
        return envelope

    async def _report(self) -> None:
        _log.info(
            "waiting for the run to begin",
            ready=len(self._ready),
            needed=self._rules.init_min_members,
        )
        if self._is_time() and self._owner and not self._has_owner_signed():
            _log.warning(
                "the run begins when its owner signs it",
                owner=self._owner,
                cure="put owner.key beside the --run-file of a trainer, or use: run genesis",
            )
        if self._is_time():
            agrees = {
                vote.sender: vote.message.block_hash in self._documents for vote in self._votes
            }
            disagreeing = [peer for peer in self._ready if not self._agrees(peer, agrees)]
            await asyncio.gather(*map(self._warn_of, disagreeing[:_MAX_WARNINGS]))
            self._disagreed = disagreeing

    def _has_owner_signed(self) -> bool:
        is_ours = self._signer.peer == self._owner
        return is_ours or any(vote.sender == self._owner for vote in self._votes)

    def _agrees(self, peer: PeerId, agrees: dict[PeerId, bool]) -> bool:
        """Return whether a peer's schema, and its vote if any, match our genesis."""
        assert self._inputs is not None, "it is time to found"
        its_schema = self._ready[peer][0].message.schema_hash
        return its_schema == self._inputs.schema_hash and agrees.get(peer, True)

    async def _warn_of(self, peer: PeerId) -> None:
        """Log why this peer and another cannot agree on a genesis."""
        schema = self._ready[peer][0].message.schema_hash
        try:
            cause = await asyncio.wait_for(self._others.explain(peer, schema), _EXPLAIN_S)
        except asyncio.TimeoutError:
            cause = NO_MANIFEST
        if cause == NO_MANIFEST:
            _log.info(
                "a founder has signed something else, and does not say why", peer=short_id(peer)
            )
            return
        if not cause and peer not in self._disagreed:
            return  # it may only have seen other joins, which the next attempt settles
        _log.warning(
            "a peer signed a different genesis",
            peer=short_id(peer),
            cause=cause or "it reports the same model and data",
            cure="use the same version of psyche-p2p, the same of Python, and the same data",
        )

    def _try_to_found(self) -> LogHead | None:
        if self._rules.authorities:
            return self._found_alone()
        self._expire_joins()
        founding = self._founders() if self._is_time() else []
        if len(founding) >= self._rules.init_min_members:
            genesis = self._genesis(founding)
            document = genesis_hash(genesis)
            self._keep_document(document, genesis)
            if self._may_sign(document):
                founders = frozenset(founder.peer for founder in genesis.founders)
                self._founding.on_ready(document, founders, self._now_ms)
                self._count_early_votes(founders)
        deadline = self._founding.next_deadline()
        if deadline is not None and self._now_ms >= deadline:
            self._founding.on_timer(self._now_ms)
        self._perform_effects()
        certificate = self._founding.certificate
        if certificate is None:
            return None
        return LogHead(self._config, self._documents[certificate.block_hash], certificate)

    def _may_sign(self, document: BlockHash) -> bool:
        """Return whether to sign. A peer without the initial weights only co-signs."""
        assert self._inputs is not None, "it is time to found"
        is_signed = any(vote.message.block_hash == document for vote in self._votes)
        return self._inputs.is_held or is_signed

    def _keep_document(self, document: BlockHash, genesis: Genesis) -> None:
        """Cache a candidate genesis until it is certified; churn creates ever more of them."""
        self._documents[document] = genesis
        if len(self._documents) > MAX_DOCUMENTS:
            needed = {document, *self._founding.get_documents()}
            del self._documents[next(digest for digest in self._documents if digest not in needed)]

    def _count_early_votes(self, founders: frozenset[PeerId]) -> None:
        """Replay the votes that were ignored before their senders were known as founders."""
        if founders != self._founders_seen:
            self._founders_seen = founders
            for envelope in self._votes:
                self._founding.on_message(envelope)

    def _found_alone(self) -> LogHead | None:
        """Create the genesis as the first authority, whose blocks then pin it."""
        if self._signer.peer != self._rules.authorities[0] or self._inputs is None:
            return None
        return LogHead(self._config, self._genesis([]), None)

    def _expire_joins(self) -> None:
        oldest = self._now_ms - _FORGET_MS
        gone = [peer for peer, (_, received_ms) in self._ready.items() if received_ms < oldest]
        for peer in gone:
            del self._ready[peer]
            self._ready_since_ms = self._now_ms
        self._note_enough()
        restless = self._unstable.items()
        self._unstable = {peer: since_ms for peer, since_ms in restless if since_ms >= oldest}

    def _note_enough(self) -> None:
        if len(self._ready) < self._rules.init_min_members:
            self._enough_since_ms = None
        elif self._enough_since_ms is None:
            self._enough_since_ms = self._now_ms

    def _is_time_to_renew(self, age_s: float) -> bool:
        """Return whether to sign a new join: a repeated one is deduplicated, an old one expires.

        A new join changes the genesis. So while founding, all peers renew at the same times of day:
        if each did in its own time, no genesis of many founders would last for an attempt.
        """
        if age_s < _RENEW_S or not self._is_time_in(_HOLD_MS):
            return age_s >= _RENEW_S
        return self._clock.time_ms() / 1000 % _RENEW_TOGETHER_S <= age_s - _RENEW_S

    def _is_time(self) -> bool:
        return self._inputs is not None and self._is_time_in(0)

    def _is_time_in(self, delay_ms: int) -> bool:
        """Return whether enough peers are ready and the wait for more ends within `delay_ms`."""
        if self._enough_since_ms is None or self._signer.peer not in self._ready:
            return False
        then_ms, extra_ms = self._now_ms + delay_ms, self._rules.waiting_extra_ms
        is_quiet = then_ms - self._ready_since_ms >= extra_ms
        return is_quiet or then_ms - self._enough_since_ms >= _LONGEST_WAIT * extra_ms

    def _founders(self) -> list[Signed]:
        """Select the founders among the ready trainers; the first blocks admit other peers.

        If enough of them signed the last attempt, only those are selected.
        """
        assert self._inputs is not None, "it is time to found"
        schema = self._inputs.schema_hash
        ready = [
            signed
            for peer, (signed, _) in sorted(self._ready.items())
            if Role.TRAINER in signed.message.roles
            and signed.message.schema_hash == schema
            and peer not in self._unstable
        ]
        ready = self._select_admitted(ready)
        signers = self._founding.get_signers()
        proven = [signed for signed in ready if signed.sender in signers]
        chosen = proven if len(proven) >= self._rules.init_min_members else ready
        return chosen[: self._rules.max_members]

    def _select_admitted(self, ready: list[Signed]) -> list[Signed]:
        """Drop joins whose invitation would be used up or expired at genesis."""
        time_ms = max((signed.message.nonce for signed in ready), default=0)
        roster, admitted = Roster(self._rules), []
        for signed in ready:
            with suppress(Rejected):
                roster = roster.admit_founder(signed.sender, signed.message.ticket, time_ms)
                admitted.append(signed)
        return admitted

    def _genesis(self, founders: list[Signed]) -> Genesis:
        assert self._inputs is not None
        inputs = self._inputs
        return Genesis(
            run_id=inputs.run_id,
            time_ms=max(
                [signed.message.nonce for signed in founders], default=self._clock.time_ms()
            ),
            schema_hash=inputs.schema_hash,
            param_roots=inputs.param_roots,
            data_manifest=inputs.data_manifest,
            founders=tuple(map(_admit, founders)),
        )

    def _perform_effects(self) -> None:
        for effect in self._founding.take_effects():
            match effect:
                case Persist(record):
                    self._wal.append(record)
                case Broadcast(envelope):
                    self._publish(envelope)
                case _:
                    _log.warning("a peer equivocated on the genesis", effect=type(effect).__name__)


def _admit(signed: Signed) -> Admit:
    return Admit(signed.sender, signed.message, signed.signature)
