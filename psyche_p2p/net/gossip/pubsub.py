"""A run's gossip: broadcasts signed envelopes and validates incoming ones.

Delivery is best-effort (messages that are not read in time are dropped); anti-entropy recovers the
ones that matter. Messages are at most 64 KiB.

A message's *author* is the peer that put it on the mesh, and is the one that is rate-limited and
banned. The *sender* is the signer of the envelope inside. They differ when a peer passes on another
peer's envelope.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Protocol, Self

from psyche_p2p.common.errors import WireCode, WireError
from psyche_p2p.common.ids import PeerId, RunId, short_id
from psyche_p2p.common.log import get_logger
from psyche_p2p.consensus import DUPLICATE_MS
from psyche_p2p.crypto.hashing import hash_bytes
from psyche_p2p.net.limits import TokenBucket
from psyche_p2p.net.tasks import end_tasks
from psyche_p2p.wire import MAX_ENVELOPE_BYTES, Envelope, Join, open_envelope
from psyche_p2p.wire.envelope import Outcome
from psyche_p2p.wire.messages import OwnerOrder, Revocation, WarmupDone

INBOX_MESSAGES = 1024
BAN_CHECK_S = 1.0
# A peer with a newer protocol version is not penalized.
_UNPENALIZED = (WireCode.UNKNOWN_VERSION, WireCode.UNKNOWN_KIND)
_MAX_AUTHORS = 1024
"""The most authors whose budgets, strikes and bans are tracked; more than any run has members."""
_log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class Validation:
    """The verdict on a message (accept, ignore or reject) and its reason."""

    outcome: Outcome
    reason: str = ""


ACCEPTED = Validation(Outcome.ACCEPT)


def ignore(reason: str) -> Validation:
    return Validation(Outcome.IGNORE, reason)


def reject(reason: str) -> Validation:
    return Validation(Outcome.REJECT, reason)


Validator = Callable[[Envelope], Validation]


@dataclass(frozen=True, slots=True)
class GossipLimits:
    """Per-author rate limits and ban thresholds."""

    messages_per_s: float = 50.0
    messages_burst: int = 400
    bytes_per_s: float = 1 << 20
    bytes_burst: int = 8 << 20
    remembered: int = 1 << 14
    """The most accepted messages whose ids are kept to recognise duplicates."""
    max_strikes: float = 10.0
    """Strikes that ban an author: 1 per rejected message, 0.1 per message over the rate limit."""
    forgiven_per_s: float = 0.1
    """The strikes that lapse per second."""
    ban_s: float = 300.0


def everyone_is_a_member(_: PeerId) -> bool:
    """Return True for any peer: the default `is_member`, for a run whose members are unknown.

    Every author then has a rate limit of its own.
    """
    return True


def validate_sender(envelope: Envelope, owner: str, *, is_member: bool) -> Validation:
    """Check that a sender may send this kind of message.

    Only the run's owner may give orders, and non-members may send only joins, warm-up notices and
    revocations. An admitted peer may finish its warm-up before we learn of its admission. A
    revocation may come from the owner or from an offline member; the mempool checks its sender.
    """
    if isinstance(envelope.message, OwnerOrder):
        is_owner = envelope.sender == owner
        return ACCEPTED if is_owner else reject("an order that is not from the owner")
    if isinstance(envelope.message, (Join, WarmupDone, Revocation)) or is_member:
        return ACCEPTED
    return ignore("not a member of this run")


class Mesh(Protocol):
    """The peers that exchange one run's gossip."""

    async def publish(self, data: bytes) -> None:
        """Broadcast a message."""

    async def listen(self, on_message: Callable[[PeerId, bytes], Awaitable[bool]]) -> None:
        """Pass on each message with its author until cancelled, and forward those accepted."""

    async def peers(self) -> frozenset[PeerId]:
        """Return the connected subscribers."""

    async def disconnect(self, peers: frozenset[PeerId]) -> None:
        """Close the connections to banned peers."""


class Gossip:
    """Publishes and receives envelopes of one run, inside `async with`."""

    def __init__(
        self,
        mesh: Mesh,
        me: PeerId,
        run_id: RunId,
        validate: Validator,
        *,
        is_member: Callable[[PeerId], bool] = everyone_is_a_member,
        limits: GossipLimits | None = None,
    ) -> None:
        self._mesh = mesh
        self._me = me
        self._filter = GossipFilter(run_id, validate, is_member, limits or GossipLimits())
        self._inbox: asyncio.Queue[Envelope | BaseException] = asyncio.Queue(INBOX_MESSAGES)
        self._has_offenders = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []

    @property
    def banned(self) -> frozenset[PeerId]:
        """Authors that are temporarily ignored and kept disconnected."""
        return self._filter.banned(asyncio.get_running_loop().time())

    async def peers(self) -> frozenset[PeerId]:
        """Return the connected peers that subscribe to this one's gossip."""
        return await self._mesh.peers()

    async def pass_on(self, data: bytes) -> None:
        """Broadcast a sealed envelope of any sender."""
        if len(data) > MAX_ENVELOPE_BYTES:
            raise ValueError(f"{len(data)} bytes, at most {MAX_ENVELOPE_BYTES} may be gossiped")
        await self._mesh.publish(data)

    async def receive(self) -> Envelope:
        """Wait for the next accepted envelope."""
        received = await self._inbox.get()
        if isinstance(received, BaseException):
            raise received
        return received

    async def __aenter__(self) -> Self:
        for job in (self._listen, self._disconnect_banned):
            task = asyncio.create_task(job(), name=f"gossip{job.__name__}")
            task.add_done_callback(self._on_task_done)
            self._tasks.append(task)
        return self

    async def __aexit__(self, *_: object) -> None:
        await end_tasks(self._tasks)
        self._tasks.clear()

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        """Forward a background task's exception, such as a validator bug, to `receive`."""
        if not task.cancelled() and (error := task.exception()) is not None:
            if self._inbox.full():
                self._inbox.get_nowait()
            self._inbox.put_nowait(error)

    async def _listen(self) -> None:
        await self._mesh.listen(self._on_message)

    async def _on_message(self, author: PeerId, data: bytes) -> bool:
        """Validate a message and queue it for `receive`; return whether the mesh forwards it."""
        if author == self._me:
            return False
        now = asyncio.get_running_loop().time()
        validation, envelope = self._filter.on_message(author, data, now)
        if envelope is not None:
            await self._inbox.put(envelope)  # backpressure keeps memory bounded
        elif validation.outcome is Outcome.REJECT:
            _log.debug("gossip rejected", author=short_id(author), reason=validation.reason)
            if self.banned:
                self._has_offenders.set()
        return envelope is not None

    async def _disconnect_banned(self) -> None:
        """Disconnect banned authors, also when they reconnect."""
        while True:
            await self._has_offenders.wait()
            banned = self.banned
            if not banned:
                self._has_offenders.clear()
                continue
            await self._mesh.disconnect(banned)
            await asyncio.sleep(BAN_CHECK_S)


class GossipFilter:
    """Sans-IO validation, rate limiting and banning for incoming gossip.

    Only what passes here is forwarded. Size, rate and duplicates are checked first, then the
    envelope's signature, then the run's validator. An author with too many rejections is banned
    temporarily. Each member has its own budget and all non-members share one, so Sybil identities
    gain nothing. `now` is any monotonic time in seconds.
    """

    def __init__(
        self,
        run_id: RunId,
        validator: Validator,
        is_member: Callable[[PeerId], bool],
        limits: GossipLimits,
    ) -> None:
        self._run_id = run_id
        self._validator = validator
        self._is_member = is_member
        self._limits = limits
        self._members: OrderedDict[PeerId, _Budget] = OrderedDict()
        self._non_members = _Budget(limits)
        self._strikes: OrderedDict[PeerId, tuple[float, float]] = OrderedDict()
        """Each author's strikes, and the time of the last one."""
        self._banned: OrderedDict[PeerId, float] = OrderedDict()
        """The time at which each ban ends."""
        self._seen: OrderedDict[bytes, float] = OrderedDict()
        """The time at which each message was last accepted, by its hash."""

    def on_message(
        self, author: PeerId, data: bytes, now: float
    ) -> tuple[Validation, Envelope | None]:
        """Validate a message; return the verdict and, if it is accepted, its envelope."""
        validation, envelope = self._validate(author, data, now)
        if validation.outcome is Outcome.REJECT:
            self._strike(author, 1.0, now)
        return validation, envelope

    def remember(self, data: bytes, now: float) -> None:
        """Add an accepted message to the duplicate cache.

        A copy counts as a duplicate only for `DUPLICATE_MS`. A member drops what it cannot use
        yet, and a relayed proof or a repeated join must then get through.
        """
        message_id = hash_bytes(data)
        self._seen[message_id] = now
        self._seen.move_to_end(message_id)
        expired = now - DUPLICATE_MS / 1000
        while next(iter(self._seen.values())) < expired:
            self._seen.popitem(last=False)
        if len(self._seen) > self._limits.remembered:
            self._seen.popitem(last=False)

    def banned(self, now: float) -> frozenset[PeerId]:
        """Return the authors that are currently banned."""
        for peer in [peer for peer, until in self._banned.items() if until <= now]:
            del self._banned[peer]
        return frozenset(self._banned)

    def _validate(
        self, author: PeerId, data: bytes, now: float
    ) -> tuple[Validation, Envelope | None]:
        """Run all checks, cheapest first; a message counts as seen only after passing them."""
        if author in self._banned and now < self._banned[author]:
            return ignore("its author is banned"), None
        if len(data) > MAX_ENVELOPE_BYTES:
            return reject(f"{len(data)} bytes, at most {MAX_ENVELOPE_BYTES} are allowed"), None
        if not self._budget(author).take(len(data), now):
            self._strike(author, 0.1, now)
            return ignore("its author sends too much"), None
        seen_at = self._seen.get(hash_bytes(data))
        if seen_at is not None and now < seen_at + DUPLICATE_MS / 1000:
            return ignore("a duplicate"), None
        try:
            envelope = open_envelope(data, self._run_id)
        except WireError as error:
            if error.code in _UNPENALIZED:
                return ignore(error.cause), None
            return reject(error.cause), None
        validation = self._validator(envelope)
        if validation.outcome is not Outcome.ACCEPT:
            return validation, None
        self.remember(data, now)
        return validation, envelope

    def _budget(self, author: PeerId) -> _Budget:
        """Return a member's own budget, created on first use, or the one that non-members share."""
        if not self._is_member(author):
            self._members.pop(author, None)
            return self._non_members
        budget = self._members.setdefault(author, _Budget(self._limits))
        self._members.move_to_end(author)
        if len(self._members) > _MAX_AUTHORS:
            self._members.popitem(last=False)
        return budget

    def _strike(self, author: PeerId, weight: float, now: float) -> None:
        """Add to an author's strikes, which lapse at a constant rate, and ban it at the limit."""
        strikes, since = self._strikes.pop(author, (0.0, now))
        forgiven = (now - since) * self._limits.forgiven_per_s
        strikes = max(0.0, strikes - forgiven) + weight
        if strikes >= self._limits.max_strikes:
            self._banned[author] = now + self._limits.ban_s
        else:
            self._strikes[author] = (strikes, now)
        for table in (self._strikes, self._banned):
            while len(table) > _MAX_AUTHORS:
                table.popitem(last=False)


class _Budget:
    """An author's token buckets for messages and bytes."""

    def __init__(self, limits: GossipLimits) -> None:
        self._messages = TokenBucket(limits.messages_per_s, limits.messages_burst)
        self._bytes = TokenBucket(limits.bytes_per_s, limits.bytes_burst)

    def take(self, size: int, now: float) -> bool:
        return self._messages.try_take(1, now) and self._bytes.try_take(size, now)
