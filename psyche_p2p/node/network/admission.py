"""Admission outside the log: serving only invited keys, and inviting a machine on the LAN.

The log alone admits a peer (`coordinator/state/invitations.py`), but a joiner downloads the run's
data before it can ask the log. So it shows a signed pass with every such call, and first asks the
run's peers whether its join would be accepted: a refusal then costs no download and writes no file.
"""

from __future__ import annotations

import asyncio
import hmac
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from random import Random

from psyche_p2p.clock import Clock
from psyche_p2p.coordinator import Roster, Rules
from psyche_p2p.coordinator.state.invitations import explain_denial, make_ticket, sign_invitation
from psyche_p2p.errors import ConfigError, Rejected, WireCode, WireError
from psyche_p2p.identity import Identity, verify
from psyche_p2p.ids import PeerId, RunId, public_key_from_peer_id, short_id
from psyche_p2p.log import activity, get_logger
from psyche_p2p.net.ask import Answers, ask_peers
from psyche_p2p.net.bulk.client import BulkClient, Contact
from psyche_p2p.net.transport.protocol import Busy, NotTrusted, UnknownRun
from psyche_p2p.node.network.invite_code import DEFAULT_LIFE_MS, make_voucher, open_voucher
from psyche_p2p.node.options import OWNER_KEY, PeerOptions, parse_name
from psyche_p2p.wire.messages import Denial, Invitation, SignedInvitation, Ticket, Voucher
from psyche_p2p.wire.requests import AdmissionReply, AdmissionRequest, JoinerPass

_PASS_CONTEXT = "joiner-pass"
_TOKEN_BYTES = 16
_MAX_GUESTS = 64
"""Keys on the LAN that the operator is asked about in one process: a flood must end."""
_ASKED_PEERS = 8
_ASK_AGAIN_S = 1.0
_log = get_logger(__name__)


# The joining side


def find_ticket(
    options: PeerOptions, rules: Rules, identity: Identity, owner: Identity | None, now_ms: int
) -> Ticket | None:
    """Return the ticket for this peer's join: made with the owner's key, or from an invite code."""
    me, code = identity.peer_id, options.invite_code
    if owner is not None:
        return make_ticket(_invite_by_name(rules.run_id, owner, me, now_ms), identity, me)
    if code is None or code.voucher is None:
        return None
    return make_ticket(*open_voucher(code.run_id, code.voucher), me)


def require_may_found(rules: Rules, peer: PeerId, ticket: Ticket | None, now_ms: int) -> None:
    """Raise Rejected unless the rules admit this founder. An owner must invite or list it."""
    if rules.owner is not None and ticket is None and not rules.names(peer):
        cure = f"put {OWNER_KEY} beside the run file, or join a running peer: psyche-peer join"
        raise Rejected(explain_denial(Denial.NOT_INVITED, peer, rules).cause, cure)
    Roster(rules).require_welcome(peer, ticket, now_ms)


def make_pass(
    identity: Identity, run_id: RunId, ticket: Ticket | None, server: PeerId
) -> JoinerPass:
    """Sign a pass for calls to one peer, which can therefore not present it to another."""
    signature = identity.sign(_PASS_CONTEXT, run_id + public_key_from_peer_id(server))
    return JoinerPass(identity.peer_id, ticket, signature)


@dataclass(frozen=True, slots=True)
class Joiner:
    """A peer that is about to join a run."""

    identity: Identity
    rules: Rules
    options: PeerOptions
    ticket: Ticket | None

    async def seek_admission(
        self, client: BulkClient, contacts: Sequence[Contact], now_ms: int
    ) -> Ticket | None:
        """Ask the run's peers whether a join would be accepted, and wait for the owner if asked.

        One peer's yes is enough to go on, since the log decides later and a no could be a lie.

        Returns:
            The ticket to join with: this joiner's, or one that the owner granted on the LAN.

        Raises:
            Rejected: every peer that answered refuses, or none answered and the rules refuse.
        """
        me, has_waited = self.identity.peer_id, False
        named = {address.peer for address in self.options.bootstrap}
        contacts = sorted(contacts, key=lambda contact: contact.peer not in named)[:_ASKED_PEERS]
        while True:
            answers = await ask_peers(contacts, partial(self._ask, client), _wait_for_a_yes)
            replies = answers.results.values()
            for reply in replies:
                if reply.denial is None:
                    granted = reply.granted
                    return make_ticket(granted, self.identity, me) if granted else self.ticket
            if not any(reply.is_pending for reply in replies):
                break
            if not has_waited:
                has_waited = True
                _log.info("waiting for the run's owner to admit this machine", peer=me)
            with activity("waiting for the run's owner to admit this machine"):
                await asyncio.sleep(_ASK_AGAIN_S)
        denials = Counter(reply.denial for reply in replies).most_common(1)
        denial = (
            denials[0][0] if denials else Roster(self.rules).find_denial(me, self.ticket, now_ms)
        )
        if denial is not None:
            raise explain_denial(denial, me, self.rules)
        return self.ticket

    async def _ask(self, client: BulkClient, contact: Contact) -> AdmissionReply:
        run_id, code = self.rules.run_id, self.options.invite_code
        # The token must stay on the LAN: only the peer that multicast it gets it back.
        token = code.lan_token if code and code.endpoints[0].peer == contact.peer else b""
        shown = make_pass(self.identity, run_id, self.ticket, contact.peer)
        request = AdmissionRequest(run_id, shown, self.options.name, token)
        reply = await client.admission(contact, request)
        # Any other peer could keep this one waiting, or replace a good ticket by a forged one.
        return reply if token else AdmissionReply(reply.denial)


def _wait_for_a_yes(answers: Answers[Contact, AdmissionReply]) -> float:
    """Stop at a yes, or at the owner's "wait", so that a peer that hangs delays no admission."""
    replies = answers.results.values()
    return 0 if any(reply.denial is None or reply.is_pending for reply in replies) else math.inf


# The serving side


class Inviter:
    """Invites peers with the owner's key: by a printed invite code, and on the LAN by a prompt."""

    def __init__(
        self,
        owner: Identity,
        rules: Rules,
        clock: Clock,
        entropy: Random,
        confirm: Callable[[str], Awaitable[bool]] | None,
    ) -> None:
        """`confirm` asks the operator a question. Without it, no machine on the LAN can apply."""
        self._owner = owner
        self._rules = rules
        self._clock = clock
        self._entropy = entropy
        self._confirm = confirm
        self.lan_token = entropy.randbytes(_TOKEN_BYTES) if confirm else b""
        """Multicast with the invite code, so that only the LAN can raise a prompt."""
        self._voucher: Voucher | None = None
        self._replies: dict[PeerId, AdmissionReply] = {}
        self._questions = asyncio.Queue[tuple[PeerId, str]]()

    def take_spent_voucher(self, roster: Roster) -> bool:
        """Forget the last voucher and return True if it is used up, revoked or expired."""
        if self._voucher is None:
            return False
        invitation = open_voucher(self._rules.run_id, self._voucher)[0].invitation
        record = roster.find_record(invitation)
        is_expired = self._clock.time_ms() >= invitation.expires_ms
        if is_expired or record.is_revoked or len(record.admitted) >= invitation.uses:
            self._voucher = None
        return self._voucher is None

    def find_voucher(self, roster: Roster, uses: int) -> Voucher:
        """Return the voucher to print: the last one, or a new one for `uses` keys."""
        self.take_spent_voucher(roster)
        if self._voucher is None:
            expires_ms = self._clock.time_ms() + DEFAULT_LIFE_MS
            self._voucher = make_voucher(
                self._rules.run_id, self._owner, expires_ms, uses, self._entropy
            )
        return self._voucher

    def on_request(self, request: AdmissionRequest) -> AdmissionReply:
        """Answer an uninvited peer; if it knows the LAN token, ask the operator to admit it."""
        peer = request.shown.peer
        if not self.lan_token or not hmac.compare_digest(request.lan_token, self.lan_token):
            return AdmissionReply(Denial.NOT_INVITED)
        if peer not in self._replies and len(self._replies) < _MAX_GUESTS:
            try:
                name = parse_name(request.name)
            except ConfigError as error:
                raise WireError(WireCode.OUT_OF_RANGE, "not a peer's name") from error
            self._replies[peer] = AdmissionReply(Denial.NOT_INVITED, is_pending=True)
            self._questions.put_nowait((peer, name))
        return self._replies.get(peer, AdmissionReply(Denial.NOT_INVITED))

    async def run(self) -> None:
        """Ask the operator about each machine that applies, one at a time, until cancelled."""
        while True:
            peer, name = await self._questions.get()
            assert self._confirm is not None, "only a request with the token is queued"
            is_admitted = await self._confirm(
                f"Peer {peer}{f' ({name!r})' if name else ''} on this LAN asks to join. "
                "Does your machine show this id, and shall it be a full member?"
            )
            invitation = _invite_by_name(
                self._rules.run_id, self._owner, peer, self._clock.time_ms()
            )
            self._replies[peer] = (
                AdmissionReply(granted=invitation)
                if is_admitted
                else AdmissionReply(Denial.NOT_INVITED)
            )


class Gatekeeper:
    """Checks joiners' passes against the newest roster that this peer knows."""

    def __init__(self, rules: Rules, me: PeerId, clock: Clock, inviter: Inviter | None) -> None:
        self.roster = Roster(rules)
        self.is_synced = False
        """Until this peer has caught up with the log, its roster may lack revocations and bans."""
        self._signed = rules.run_id + public_key_from_peer_id(me)
        self._clock = clock
        self._inviter = inviter

    def require_invited(self, shown: JoinerPass | None) -> None:
        """Raise NotTrusted or Busy unless the caller may download the run's data and parameters."""
        if not self.roster.rules.is_open and (shown is None or self._find_denial(shown)):
            raise NotTrusted("this run serves only invited peers")
        if not self.roster.rules.is_open and not self.is_synced:
            raise Busy("this peer has not caught up with the run yet")

    def answer(self, request: AdmissionRequest) -> AdmissionReply:
        """Say whether a join of the caller would be accepted."""
        if request.run_id != self.roster.rules.run_id:
            raise UnknownRun(f"not in run {short_id(request.run_id)}")
        denial = self._find_denial(request.shown)
        if denial is Denial.NOT_INVITED and self._inviter is not None:
            return self._inviter.on_request(request)
        return AdmissionReply(denial)

    def _find_denial(self, shown: JoinerPass) -> Denial | None:
        if not verify(shown.peer, _PASS_CONTEXT, self._signed, shown.signature):
            raise NotTrusted("this pass is not signed by the peer that it names")
        return self.roster.find_denial(shown.peer, shown.ticket, self._clock.time_ms())


def _invite_by_name(run_id: RunId, owner: Identity, peer: PeerId, now_ms: int) -> SignedInvitation:
    """Sign an invitation whose key is the peer's own, so that no secret has to travel."""
    invitation = Invitation(run_id, owner.peer_id, peer, now_ms + DEFAULT_LIFE_MS, 1)
    return sign_invitation(invitation, owner)
