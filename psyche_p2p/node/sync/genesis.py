"""How a run that nobody has begun begins: those who are ready found it together.

Everyone says its join, and again for those who come later. Once enough trainers are there and no
more have come for a while, they sign the same genesis (`consensus.Founding`). Nobody is counted
whom the run would not admit. Where authorities decide, the first of them writes the genesis alone
and all others get it from a peer.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Protocol, TypeVar

from psyche_p2p.clock import Clock
from psyche_p2p.config import RunConfig, run_id
from psyche_p2p.consensus import Broadcast, Founding, Persist, Signer, find_needed_owner
from psyche_p2p.coordinator import Roster, Signed, genesis_hash, rules_of
from psyche_p2p.coordinator.log_format import LogHead
from psyche_p2p.coordinator.mempool import RefusedJoins
from psyche_p2p.coordinator.state.rules import require_admissible, require_timely
from psyche_p2p.coordinator.state.signed import trust
from psyche_p2p.data.manifest import Manifest, decode_manifest, describe_difference
from psyche_p2p.errors import ConfigError, DataError, ModelError, PsycheError, Rejected
from psyche_p2p.events import JoinRefused
from psyche_p2p.ids import BlobHash, BlockHash, ParamRoot, PeerId, RunId, SchemaHash, short_id
from psyche_p2p.log import get_logger
from psyche_p2p.model.spec.init import initial_roots
from psyche_p2p.model.spec.schema import (
    Schema,
    decode_schema,
    describe_schema_difference,
    schema_hash,
)
from psyche_p2p.net.bulk.client import BulkClient, Contact
from psyche_p2p.net.sync.run_description import most_described
from psyche_p2p.net.tasks import cancel_all
from psyche_p2p.node.network.bulk_endpoint import ServedRun
from psyche_p2p.node.network.find_run import describe
from psyche_p2p.node.network.peer_directory import PeerDirectory
from psyche_p2p.node.storage.wal import FileWal
from psyche_p2p.train.ipc.messages import Ready, decode_roots
from psyche_p2p.wire import Envelope, Join, Vote
from psyche_p2p.wire.commands import Admit, Genesis
from psyche_p2p.wire.messages import Role

_TICK_S = 0.25
_SAY_AGAIN_S = 1.0
_ASK_OTHERS_S = 1.0
_RENEW_S = 10.0
_FORGET_MS = 25_000  # a peer whose join has not been renewed for so long is not ready any more
_ATTEMPT_MS = 4000
_HOLD_MS = 3000  # so close to founding, a join that is signed anew would make another genesis
_OLDEST_JOIN_S = 20.0
_STEADY_MS = 2000
"""Two joins of one peer within this time: the founders would not all see the same one."""
EARLY_VOTES = 256
MAX_READY = 1024  # four times as many as a run can have members
MAX_DOCUMENTS = 32
_LONGEST_WAIT = 4  # times the wait for others, however many come one after the other
_REPORT_S = 10.0
_EXPLAIN_S = 2.0  # founding waits so long: joins may not grow old meanwhile
_WARN_OF = 4
_log = get_logger(__name__)


class Others(Protocol):
    """What other peers say about the beginning of the run."""

    async def find_beginning(self) -> LogHead | None:
        """How the run began, as most of them say; None if nobody knows of it."""

    async def explain(self, peer: PeerId, schema: SchemaHash) -> str:
        """Why a peer with this schema would begin the run with something else; '' if unknown."""


class Founder:
    """One peer's part, until there is a genesis."""

    def __init__(
        self,
        config: RunConfig,
        signer: Signer,
        join: Join,
        tell: Callable[[Envelope | JoinRefused], None],
        wal: FileWal,
        others: Others,
        clock: Clock,
    ) -> None:
        """`tell`: everyone in the run an envelope, and whoever watches this peer an event."""
        self._config = config
        self._rules = rules_of(config)
        self._signer = signer
        self._join = join
        self._tell = tell
        self._wal = wal
        self._others = others
        self._clock = clock
        self._beginnings: Beginnings | None = None
        self._owner = find_needed_owner(config)
        self._founding = Founding(signer, _ATTEMPT_MS, self._owner)
        self._founding.restore(wal.load())
        self._ready: dict[PeerId, tuple[Signed, int]] = {}
        self._ready_since_ms = self._now_ms
        self._enough_since_ms: int | None = None
        self._refused = RefusedJoins()
        self._restless: dict[PeerId, int] = {}
        """Who changed its join too soon, and when: it founds nothing until it is forgotten."""
        self._documents: dict[BlockHash, Genesis] = {}
        self._founders_seen: frozenset[PeerId] = frozenset()
        self._votes: deque[Envelope] = deque(maxlen=EARLY_VOTES)
        """Of those, too, whom we do not see ready yet; gossip would not bring them again."""

    @property
    def _now_ms(self) -> int:
        return int(self._clock.monotonic_s() * 1000)

    def on_envelope(self, envelope: Envelope) -> None:
        """Somebody is ready, or has signed a genesis."""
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
                return  # who does not say it again is forgotten soon
            self._ready_since_ms = self._now_ms
        else:
            known, _ = self._ready[sender]
            if abs(join.nonce - known.message.nonce) < _STEADY_MS and join != known.message:
                self._restless[sender] = self._now_ms
            if join.nonce < known.message.nonce:
                return  # said again by somebody who kept it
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
            self._tell(refused)

    def _on_vote(self, envelope: Envelope) -> None:
        sender, rules = envelope.sender, self._rules
        is_anyone_a_founder = rules.is_open and self._owner is None
        is_known = sender in self._ready or rules.names(sender)
        if sender in rules.denylist or not (is_known or is_anyone_a_founder):
            return
        self._votes.append(envelope)
        self._founding.on_message(envelope)
        self._carry_out()

    async def run(self, find_ours: Callable[[], Awaitable[Beginnings | None]]) -> LogHead:
        """The beginning of the run's log, ours or the one that others have founded already."""
        found = await self._others.find_beginning()
        if found is not None:
            return found
        try:
            self._require_founder(self._signer.peer, self._join)
        except Rejected:  # the log may admit this peer all the same, or say why not
            _log.info("waiting for the run's founders")
            return await self._ask_others()
        self._beginnings = await find_ours()
        can_found = self._beginnings is not None or Role.TRAINER not in self._join.roles
        if not can_found:
            _log.info("waiting for a peer that has the checkpoint which this run begins with")
        asking = asyncio.create_task(self._ask_others())
        try:
            return await self._found(asking, can_found=can_found)
        finally:
            await cancel_all([asking])

    async def _ask_others(self) -> LogHead:
        """The beginning, once others know it; one that never answers must hold up nothing else."""
        while True:
            found = await self._others.find_beginning()
            if found is not None:
                return found
            await asyncio.sleep(_ASK_OTHERS_S)

    async def _found(self, asking: asyncio.Task[LogHead], *, can_found: bool) -> LogHead:
        joined_at = said_at = told_at = float("-inf")
        while not asking.done():
            now_s = self._now_ms / 1000
            if can_found and self._is_time_to_renew(now_s - joined_at):
                joined_at = said_at = now_s
                own = self._say_join()
            if can_found and now_s - said_at >= _SAY_AGAIN_S:
                said_at = now_s
                self._tell(own)
            head = self._try_to_found()
            if head is not None:
                # those who left us out, being late, may have founded it meanwhile
                return await self._others.find_beginning() or head
            if now_s - told_at >= _REPORT_S:
                told_at = now_s
                await self._report()
            await asyncio.sleep(_TICK_S)
        return asking.result()

    def _say_join(self) -> Envelope:
        envelope = self._signer.seal(replace(self._join, nonce=self._clock.time_ms()))
        self._on_join(envelope)
        self._tell(envelope)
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
                cure="put owner.key beside the --run-file of a trainer, or use: run found",
            )
        if self._is_time():
            said = {one.sender: one.message.block_hash in self._documents for one in self._votes}
            unlike = [peer for peer in self._ready if not self._is_like(peer, said)]
            await asyncio.gather(*map(self._warn_of, unlike[:_WARN_OF]))

    def _has_owner_signed(self) -> bool:
        is_ours = self._signer.peer == self._owner
        return is_ours or any(one.sender == self._owner for one in self._votes)

    def _is_like(self, peer: PeerId, said: dict[PeerId, bool]) -> bool:
        """Whether this peer would begin the run with the same as we, as far as it has signed."""
        assert self._beginnings is not None, "it is time to found"
        its_schema = self._ready[peer][0].message.schema_hash
        return its_schema == self._beginnings.schema_hash and said.get(peer, True)

    async def _warn_of(self, peer: PeerId) -> None:
        """Say what keeps us and this peer from founding the run together."""
        schema = self._ready[peer][0].message.schema_hash
        try:
            cause = await asyncio.wait_for(self._others.explain(peer, schema), _EXPLAIN_S)
        except asyncio.TimeoutError:
            cause = NOT_TOLD
        _log.warning(
            "another has signed another beginning of this run than we",
            peer=short_id(peer),
            cause=cause or "model and data are the same, as far as it tells",
            cure="use the same version of psyche-p2p, the same of Python, and the same data",
        )

    def _try_to_found(self) -> LogHead | None:
        if self._rules.authorities:
            return self._found_alone()
        self._forget_the_silent()
        founding = self._founders() if self._is_time() else []
        if len(founding) >= self._rules.init_min_members:
            genesis = self._genesis(founding)
            document = genesis_hash(genesis)
            self._keep_document(document, genesis)
            if self._may_sign(document):
                founders = frozenset(one.peer for one in genesis.founders)
                self._founding.on_ready(document, founders, self._now_ms)
                self._count_early_votes(founders)
        deadline = self._founding.next_deadline()
        if deadline is not None and self._now_ms >= deadline:
            self._founding.on_timer(self._now_ms)
        self._carry_out()
        certificate = self._founding.certificate
        if certificate is None:
            return None
        return LogHead(self._config, self._documents[certificate.block_hash], certificate)

    def _may_sign(self, document: BlockHash) -> bool:
        """Who lacks the first parameters follows others: a run that nobody has cannot begin."""
        assert self._beginnings is not None, "it is time to found"
        is_signed = any(one.message.block_hash == document for one in self._votes)
        return self._beginnings.is_held or is_signed

    def _keep_document(self, document: BlockHash, genesis: Genesis) -> None:
        """Have it when everybody has signed it; a crowd that comes and goes makes ever more."""
        self._documents[document] = genesis
        if len(self._documents) > MAX_DOCUMENTS:
            needed = {document, *self._founding.get_documents()}
            del self._documents[next(one for one in self._documents if one not in needed)]

    def _count_early_votes(self, founders: frozenset[PeerId]) -> None:
        """Hear again what was ignored when we did not know its author as a founder."""
        if founders != self._founders_seen:
            self._founders_seen = founders
            for envelope in self._votes:
                self._founding.on_message(envelope)

    def _found_alone(self) -> LogHead | None:
        """The first authority's genesis: its blocks name it, so nobody else can replace it."""
        if self._signer.peer != self._rules.authorities[0] or self._beginnings is None:
            return None
        return LogHead(self._config, self._genesis([]), None)

    def _forget_the_silent(self) -> None:
        oldest = self._now_ms - _FORGET_MS
        gone = [peer for peer, (_, heard_ms) in self._ready.items() if heard_ms < oldest]
        for peer in gone:
            del self._ready[peer]
            self._ready_since_ms = self._now_ms
        self._note_enough()
        restless = self._restless.items()
        self._restless = {peer: since_ms for peer, since_ms in restless if since_ms >= oldest}

    def _note_enough(self) -> None:
        if len(self._ready) < self._rules.init_min_members:
            self._enough_since_ms = None
        elif self._enough_since_ms is None:
            self._enough_since_ms = self._now_ms

    def _is_time_to_renew(self, age_s: float) -> bool:
        """The same join again would be taken for an echo, and an old one for that of the gone."""
        is_near = self._is_time_in(_HOLD_MS)
        return age_s >= (_OLDEST_JOIN_S if is_near else _RENEW_S)

    def _is_time(self) -> bool:
        return self._beginnings is not None and self._is_time_in(0)

    def _is_time_in(self, delay_ms: int) -> bool:
        """Whether enough are ready, and will have waited long enough so much later."""
        if self._enough_since_ms is None or self._signer.peer not in self._ready:
            return False
        then_ms, extra_ms = self._now_ms + delay_ms, self._rules.waiting_extra_ms
        is_quiet = then_ms - self._ready_since_ms >= extra_ms
        return is_quiet or then_ms - self._enough_since_ms >= _LONGEST_WAIT * extra_ms

    def _founders(self) -> list[Signed]:
        """The trainers that are ready; the others are admitted by the first blocks.

        Those alone who signed the last attempt, if it has shown that they are enough.
        """
        assert self._beginnings is not None, "it is time to found"
        schema = self._beginnings.schema_hash
        ready = [
            signed
            for peer, (signed, _) in sorted(self._ready.items())
            if Role.TRAINER in signed.message.roles
            and signed.message.schema_hash == schema
            and peer not in self._restless
        ]
        ready = self._select_admitted(ready)
        signers = self._founding.get_signers()
        proven = [one for one in ready if one.sender in signers]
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
        assert self._beginnings is not None
        began = self._beginnings
        return Genesis(
            run_id=began.run_id,
            time_ms=max([one.message.nonce for one in founders], default=self._clock.time_ms()),
            schema_hash=began.schema_hash,
            param_roots=began.param_roots,
            data_manifest=began.data_manifest,
            founders=tuple(map(_admit, founders)),
        )

    def _carry_out(self) -> None:
        for effect in self._founding.take_effects():
            match effect:
                case Persist(record):
                    self._wal.append(record)
                case Broadcast(envelope):
                    self._tell(envelope)
                case _:
                    _log.warning("somebody signed two beginnings", effect=type(effect).__name__)


def _admit(signed: Signed) -> Admit:
    return Admit(signed.sender, signed.message, signed.signature)


@dataclass(frozen=True, slots=True)
class Beginnings:
    """What this machine would write into the genesis."""

    run_id: RunId
    schema_hash: SchemaHash
    param_roots: tuple[ParamRoot, ...]
    """Of every tier of the run, the smallest first."""
    data_manifest: BlobHash
    is_held: bool = True
    """Whether the parameters are here, or can be computed."""


async def find_beginnings(
    config: RunConfig, ready: Ready | None, schema: SchemaHash
) -> Beginnings | None:
    """The run's first parameters and data; None for who cannot vouch for them.

    That is a witness, who has no data, and whoever lacks the checkpoint of a run that begins with
    one, unless its configuration names the roots of all tiers.
    """
    if ready is None:
        return None
    roots = await _first_roots(config, ready)
    if roots is None:
        return None
    manifest = BlobHash(bytes.fromhex(ready.data_manifest))
    is_held = not config.resume.param_root or len(ready.first_roots) > config.model.max_tier
    return Beginnings(run_id(config), schema, roots, manifest, is_held)


async def require_same_beginning(
    head: LogHead,
    config: RunConfig,
    ready: Ready | None,
    schema: SchemaHash,
    others: OtherPeers,
) -> None:
    """An error that says what differs, if this machine would begin the run with something else.

    A witness, who is never `ready`, has nothing but its software to compare.
    """
    genesis = head.genesis
    if genesis.schema_hash != schema:
        field = await others.describe_schema(genesis.schema_hash)
        raise ModelError(
            f"schema mismatch: the run has {genesis.schema_hash.hex()}, this software has "
            f"{schema.hex()}" + (field and f": {field}"),
            "use the version of psyche-p2p that the run was begun with",
        )
    if ready is None:
        return
    if genesis.data_manifest.hex() != ready.data_manifest:
        file = await others.describe_data(genesis.data_manifest)
        raise DataError(
            f"the training data here ({ready.data_manifest[:16]}) is not the run's "
            f"({genesis.data_manifest.hex()[:16]})" + (file and f": {file}"),
            _data_cure(config),
        )
    if config.resume.param_root and not ready.first_roots:
        return  # the parameters come from those who have them
    roots = decode_roots(ready.roots)
    if genesis.param_roots[: len(roots)] != roots:
        raise ModelError(
            "the first parameters of this software are not those of the run",
            "use the version of psyche-p2p that the run was begun with",
        )


def require_checkpoint(config: RunConfig, ready: Ready) -> None:
    """An error that says what is wrong with the checkpoint this peer was given, if anything is."""
    wanted, found = config.resume.param_root, ready.first_roots
    if not found:
        return
    if not wanted:
        raise ConfigError(
            f"run {config.run.name} begins with the parameters that its seed draws, not with a "
            "checkpoint",
            "make a run that goes on from it: psyche-peer run continue CHECKPOINT --out DIR",
        )
    if len(found) > config.model.max_tier and found[-1] != wanted:
        raise ModelError(
            f"the checkpoint's param root is {found[-1]}, run {config.run.name} begins with "
            f"{wanted}",
            "give the checkpoint that the run was made of",
        )


async def _first_roots(config: RunConfig, ready: Ready) -> tuple[ParamRoot, ...] | None:
    if not config.resume.param_root:
        roots = decode_roots(ready.roots)
        if len(roots) > config.model.max_tier:
            return roots
        # the trainer holds but a slice
        return await asyncio.to_thread(initial_roots, config.model, config.run.seed)
    if len(ready.first_roots) > config.model.max_tier:
        return decode_roots(ready.first_roots)
    named = (*config.resume.tier_roots, config.resume.param_root)
    return decode_roots(named) if len(named) > config.model.max_tier else None


def _data_cure(config: RunConfig) -> str:
    if config.data.provider == "builtin":
        return "use the run's Python version; psyche-peer data manifest shows which file differs"
    return "compare with another peer's: psyche-peer data manifest --compare FILE"


NOT_TOLD = "it has not told what its data are"
DocumentT = TypeVar("DocumentT")


class OtherPeers:
    """What others say of the run's beginning, compared with what we would say."""

    def __init__(self, ours: ServedRun, client: BulkClient, directory: PeerDirectory) -> None:
        self._ours = ours
        self._client = client
        self._directory = directory
        self._refused: dict[PeerId, str] = {}
        """Why each peer's answer was not believed; founders ask every second, and say it once."""

    async def find_beginning(self) -> LogHead | None:
        """How the run began, as most of its peers say; None if nobody knows of it."""
        run_id = self._ours.run_id
        if len(self._refused) > MAX_READY:
            self._refused.clear()  # strangers have no end of names
        told = await describe(self._client, self._doors(), run_id, refused=self._refused)
        return most_described(told)

    async def describe_schema(self, theirs: SchemaHash) -> str:
        """The first field in which the schema of this hash is not ours; '' if nobody has it."""
        await self._directory.look_patiently()
        return await self._describe_schema(self._doors(), theirs)

    async def describe_data(self, theirs: bytes) -> str:
        """The first file in which the data of this hash is not ours; '' if nobody has it."""
        await self._directory.look_patiently()

        def is_it(manifest: Manifest) -> bool:
            return manifest.digest == theirs

        found = await self._first(self._doors(), self._ask_manifest, is_it)
        return "" if found is None else self._describe_manifest(found)

    async def explain(self, peer: PeerId, schema: SchemaHash) -> str:
        """Why a peer with this schema would begin the run with something else; '' if unknown.

        It may not have been found yet, or not answer: that is said instead.
        """
        door = self._directory.join_endpoints().get(peer)
        doors = [] if door is None else [door]
        ours = schema_hash(self._ours.model_schema)
        if schema != ours:
            field = await self._describe_schema(doors, schema)
            return "; ".join(
                filter(None, [f"its schema is {schema.hex()}, ours {ours.hex()}", field])
            )
        found = await self._first(doors, self._ask_manifest, lambda _: True)
        return NOT_TOLD if found is None else self._describe_manifest(found)

    def _doors(self) -> Sequence[Contact]:
        return list(self._directory.join_endpoints().values())

    async def _describe_schema(self, doors: Sequence[Contact], theirs: SchemaHash) -> str:
        found = await self._first(doors, self._ask_schema, lambda it: schema_hash(it) == theirs)
        return "" if found is None else describe_schema_difference(self._ours.model_schema, found)

    def _describe_manifest(self, theirs: Manifest) -> str:
        if not self._ours.manifest:
            return ""  # a witness has no data
        return describe_difference(decode_manifest(self._ours.manifest, "our own"), theirs)

    async def _ask_schema(self, contact: Contact) -> Schema:
        encoded = await self._client.schema(contact, self._ours.run_id)
        return decode_schema(encoded, f"the schema of {short_id(contact.peer)}")

    async def _ask_manifest(self, contact: Contact) -> Manifest:
        encoded = await self._client.data_files(contact, self._ours.run_id)
        return decode_manifest(encoded, f"the manifest of {short_id(contact.peer)}")

    async def _first(
        self,
        doors: Sequence[Contact],
        ask: Callable[[Contact], Awaitable[DocumentT]],
        is_it: Callable[[DocumentT], bool],
    ) -> DocumentT | None:
        """The document, from the first peer that gives it and nothing else."""
        for contact in doors:
            try:
                document = await ask(contact)
            except PsycheError as error:
                _log.debug("no such document", peer=short_id(contact.peer), cause=str(error))
                continue
            if is_it(document):
                return document
        return None
