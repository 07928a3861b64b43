"""Relay tickets: signed, single-use proofs that a peer may listen, dial or accept (pure).

A ticket answers one connection's challenge, so it cannot be replayed, needs no synchronized clocks,
and leaves no state at the relay. The registration or circuit that it opens ends after `life_s`.
"""

from __future__ import annotations

from collections.abc import Callable

from psyche_p2p.errors import WireError
from psyche_p2p.identity import Identity, verify
from psyche_p2p.ids import PeerId, RunId
from psyche_p2p.wire.codec import decode, encode
from psyche_p2p.wire.requests import (
    RelayCode,
    RelayHello,
    RelayPurpose,
    RelayService,
    RelayTicket,
    SignedRelayTicket,
)

TICKET_CONTEXT = "relay-ticket"
MAX_LIFE_S = 24 * 3600
IsMember = Callable[[RunId, PeerId], bool]


class TicketRefused(Exception):
    """A ticket was refused; `code` gives the reason."""

    def __init__(self, code: RelayCode) -> None:
        super().__init__(code.name)
        self.code = code


def sign_ticket(ticket: RelayTicket, identity: Identity) -> bytes:
    """Sign and encode a ticket."""
    encoded = encode(ticket)
    return encode(SignedRelayTicket(encoded, identity.sign(TICKET_CONTEXT, encoded)))


def read_ticket(data: bytes) -> tuple[RelayTicket, SignedRelayTicket]:
    """Decode an untrusted ticket without verifying it; raise TicketRefused if malformed."""
    try:
        signed = decode(SignedRelayTicket, data)
        return decode(RelayTicket, signed.ticket), signed
    except WireError as error:
        raise TicketRefused(RelayCode.BAD_TICKET) from error


def is_guest(ticket: RelayTicket) -> bool:
    """Return whether a ticket dials the joiner service, which needs no membership."""
    return ticket.service is RelayService.JOINERS


def check_ticket(data: bytes, hello: RelayHello, is_member: IsMember) -> RelayTicket:
    """Decode a ticket and verify it against this connection's hello, or raise TicketRefused."""
    ticket, signed = read_ticket(data)
    is_for_us = ticket.relay == hello.relay and ticket.challenge == hello.challenge
    if not is_for_us or not 0 < ticket.life_s <= MAX_LIFE_S or not _is_complete(ticket):
        raise TicketRefused(RelayCode.BAD_TICKET)
    if not is_guest(ticket) and not is_member(ticket.run_id, ticket.peer):
        raise TicketRefused(RelayCode.NOT_A_MEMBER)
    if not verify(ticket.peer, TICKET_CONTEXT, signed.ticket, signed.signature):
        raise TicketRefused(RelayCode.BAD_TICKET)
    return ticket


def _is_complete(ticket: RelayTicket) -> bool:
    """Return whether a ticket has exactly the fields that its purpose needs.

    A dial names a target and a service, an accept the call. Echoes, and only they, dial oneself.
    """
    is_dial, is_answer = (
        ticket.purpose is kind for kind in (RelayPurpose.DIAL, RelayPurpose.ACCEPT)
    )
    named = (ticket.target is not None, ticket.service is not None, ticket.call is not None)
    is_own = ticket.target == ticket.peer
    return named == (is_dial, is_dial, is_answer) and is_own == (
        ticket.service is RelayService.ECHO
    )
