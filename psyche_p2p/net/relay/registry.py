"""A relay's bookkeeping of half-open connections, listeners and circuits, with quotas (pure)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Generic, TypeVar

from psyche_p2p.ids import BlobHash, PeerId, RunId
from psyche_p2p.net.relay.ticket import TicketRefused, is_guest
from psyche_p2p.wire.requests import RelayCode, RelayTicket

ConnectionT = TypeVar("ConnectionT")
MailboxT = TypeVar("MailboxT")
PromiseT = TypeVar("PromiseT")
Member = tuple[RunId, PeerId | str]


@dataclass(frozen=True, slots=True)
class RelayLimits:
    """A relay's resource limits. Each circuit costs two buffers of 256 KiB."""

    handshake_s: float = 5.0
    """Time allowed for presenting a ticket."""
    half_open: int = 128
    half_open_per_host: int = 16
    listeners: int = 256
    listeners_per_host: int = 32
    """Identities are free: without this, one machine could take all listener slots."""
    circuits: int = 128
    circuits_per_host: int = 96
    circuits_per_peer: int = 48
    """Counted for both ends, including pending circuits."""
    guest_circuits: int = 16
    """Circuits dialed by joining peers, which need not be members."""
    guest_circuits_per_peer: int = 4
    """Guest circuits to one target."""
    circuits_per_pair: int = 3
    """Keeps one caller from taking all of its target's slots."""
    dials_per_s: float = 5.0
    """Average rate per caller, with bursts of up to `dials_burst`."""
    dials_burst: float = 20.0
    answer_s: float = 10.0
    """Time allowed for the target to accept a call."""
    idle_s: float = 120.0
    """A circuit without traffic for this long is closed."""
    recheck_s: float = 1.0
    """Interval between membership checks of an open circuit."""
    bytes_per_s: float = 64e6
    """Bandwidth per circuit, both directions together."""
    total_bytes_per_s: float = 256e6


class HalfOpen(Generic[ConnectionT]):
    """Slots for connections that have not yet presented a ticket, limited overall and per host.

    The oldest is evicted: an honest peer needs its slot for only two messages, whereas refusing new
    connections would let an attacker that holds the slots lock all peers out.
    """

    def __init__(self, limit: int, limit_per_host: int) -> None:
        self._limit = limit
        self._limit_per_host = limit_per_host
        self._hosts: dict[ConnectionT, str] = {}  # in the order of arrival

    def enter(self, connection: ConnectionT, host: str) -> ConnectionT | None:
        """Take a slot, and return the connection evicted for it, if any."""
        evicted = self._to_evict(host)
        if evicted is not None:
            del self._hosts[evicted]
        self._hosts[connection] = host
        return evicted

    def leave(self, connection: ConnectionT) -> None:
        """Release a connection's slot."""
        self._hosts.pop(connection, None)

    def _to_evict(self, host: str) -> ConnectionT | None:
        same_host = [other for other, its_host in self._hosts.items() if its_host == host]
        if len(same_host) >= self._limit_per_host:
            return same_host[0]
        if len(self._hosts) >= self._limit:
            return next(iter(self._hosts))
        return None


class Registry(Generic[MailboxT, PromiseT]):
    """The relay's tables. A mailbox reaches a listener; a promise reaches a waiting caller."""

    def __init__(self, limits: RelayLimits) -> None:
        self._limits = limits
        self._listeners: dict[Member, MailboxT] = {}
        self._calls: dict[BlobHash, tuple[Member, PromiseT]] = {}
        self._circuits: Counter[Member] = Counter()
        self._pairs: Counter[tuple[Member, Member]] = Counter()
        self._guests: Counter[Member] = Counter()
        """The number of guest circuits to each peer."""
        self.circuits = 0
        """The number of open and pending circuits."""

    def add_listener(self, ticket: RelayTicket, mailbox: MailboxT) -> MailboxT | None:
        """Register a member as reachable, and return its previous mailbox, if any."""
        member = (ticket.run_id, ticket.peer)
        former = self._listeners.get(member)
        if former is None and len(self._listeners) >= self._limits.listeners:
            raise TicketRefused(RelayCode.BUSY)
        self._listeners[member] = mailbox
        return former

    def remove_listener(self, ticket: RelayTicket, mailbox: MailboxT) -> None:
        """Unregister a mailbox, unless a newer one has replaced it."""
        member = (ticket.run_id, ticket.peer)
        if self._listeners.get(member) is mailbox:
            del self._listeners[member]

    def find_listener(self, ticket: RelayTicket) -> MailboxT:
        """Return the mailbox of a dial's target; raise TicketRefused if it has none."""
        assert ticket.target is not None, "a checked dial names its target"
        mailbox = self._listeners.get((ticket.run_id, ticket.target))
        if mailbox is None:
            raise TicketRefused(RelayCode.NOT_LISTENING)
        return mailbox

    @contextmanager
    def circuit(self, ticket: RelayTicket, caller: str = "") -> Iterator[None]:
        """Hold a circuit slot for a dial ticket.

        The slot is charged to `caller` if given, otherwise to the ticket's identity.
        """
        assert ticket.target is not None, "a checked dial names its target"
        ends = ((ticket.run_id, caller or ticket.peer), (ticket.run_id, ticket.target))
        guests = int(is_guest(ticket))
        if self._is_full(ends) or (guests and self._is_full_of_guests(ends[1])):
            raise TicketRefused(RelayCode.BUSY)
        self._count(ends, +1, guests)
        try:
            yield
        finally:
            self._count(ends, -1, -guests)

    def _is_full(self, ends: tuple[Member, Member]) -> bool:
        limits = self._limits
        return (
            self.circuits >= limits.circuits
            or self._pairs[ends] >= limits.circuits_per_pair
            or any(self._circuits[end] >= limits.circuits_per_peer for end in ends)
        )

    def _is_full_of_guests(self, target: Member) -> bool:
        limits = self._limits
        return (
            self._guests.total() >= limits.guest_circuits
            or self._guests[target] >= limits.guest_circuits_per_peer
        )

    def _count(self, ends: tuple[Member, Member], change: int, guests: int) -> None:
        self.circuits += change
        self._pairs[ends] += change
        self._guests[ends[1]] += guests
        for end in ends:
            self._circuits[end] += change
        self._pairs += Counter()  # drops the zeros
        self._circuits += Counter()
        self._guests += Counter()

    @contextmanager
    def call(self, ticket: RelayTicket, call: BlobHash, promise: PromiseT) -> Iterator[None]:
        """Register a pending call that the target may accept while the caller waits."""
        assert ticket.target is not None, "a checked dial names its target"
        self._calls[call] = ((ticket.run_id, ticket.target), promise)
        try:
            yield
        finally:
            self._calls.pop(call, None)

    def take_call(self, ticket: RelayTicket) -> PromiseT:
        """Claim a pending call's promise; only its target may, and only once."""
        assert ticket.call is not None, "a checked answer names its call"
        member, promise = self._calls.get(ticket.call, (None, None))
        if member != (ticket.run_id, ticket.peer) or promise is None:
            raise TicketRefused(RelayCode.BAD_TICKET)
        del self._calls[ticket.call]
        return promise
