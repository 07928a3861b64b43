"""Reachability detection by dial-back, as in libp2p's AutoNAT: both client and server.

A single answer may be dishonest or accidental, so two that agree decide. The observed address gives
the scope of the verdict: a dial from the LAN proves nothing about the internet.
"""

from __future__ import annotations

import asyncio
import ssl
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from ipaddress import ip_address
from typing import Any

import grpc

from psyche_p2p.certificate import TLS_SERVER_NAME, certificate_fingerprint
from psyche_p2p.clock import Clock
from psyche_p2p.errors import PsycheError, RemoteError, Unavailable, WireCode, WireError
from psyche_p2p.ids import BlobHash, PeerId
from psyche_p2p.log import get_logger
from psyche_p2p.net.bulk.client import Contact
from psyche_p2p.net.bulk.server import Call, CallWrapper
from psyche_p2p.net.limits import CallerBuckets, TokenBucket
from psyche_p2p.net.transport.auth import caller_address, open_channel
from psyche_p2p.net.transport.protocol import from_rpc_error
from psyche_p2p.net.transport.relay_address import join_host_port
from psyche_p2p.wire import decode, encode
from psyche_p2p.wire.requests import DialBackReport, DialBackRequest, DialOutcome, PortOutcome

REACHABILITY_SERVICE = "psyche.v1.Reachability"
AGREEING_ANSWERS = 2
MAX_PORTS = 2
DIAL_S = 5.0
ASK_S = 20.0
MAX_HELPERS = 5
_DIALS_PER_S = 0.2
_BURST = 4
_TOTAL_DIALS_PER_S = 10.0
_log = get_logger(__name__)
Ask = Callable[[Contact], Awaitable[DialBackReport]]


# Verdict (pure)


class Reach(Enum):
    """The combined verdict of the dial-backs."""

    REACHABLE = "reachable"
    UNREACHABLE = "unreachable"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Answer:
    """One helper peer's report; None if it did not respond."""

    helper: PeerId
    report: DialBackReport | None

    def outcome(self, port: int) -> DialOutcome | None:
        """Return the helper's dial outcome for a port, if it reported one."""
        entries = self.report.outcomes if self.report is not None else ()
        return next((entry.outcome for entry in entries if entry.port == port), None)


@dataclass(frozen=True, slots=True)
class Reachability:
    """The verdict, with an explanation and a hint for the operator."""

    reach: Reach
    hosts: tuple[str, ...]
    """Our addresses as the helpers observed them, most frequent first."""
    cause: str
    cure: str

    @property
    def needs_relay(self) -> bool:
        """True unless this machine is known to be directly reachable."""
        return self.reach is not Reach.REACHABLE

    def __str__(self) -> str:
        return f"{self.cause}; {self.cure}" if self.cure else self.cause


def is_decided(answers: Sequence[Answer], port: int) -> bool:
    """Return whether enough answers agree to stop asking."""
    reached = [outcome is DialOutcome.REACHED for outcome in _outcomes(answers, port)]
    return max(reached.count(True), reached.count(False)) >= AGREEING_ANSWERS


def decide_reachability(answers: Sequence[Answer], port: int) -> Reachability:
    """Combine the answers into a verdict on the port that this machine listens on."""
    outcomes = _outcomes(answers, port)
    hosts = _observed_hosts(answers, port)
    if not outcomes:
        cause = f"cannot tell whether others reach this machine: {_explain_no_answer(answers)}"
        cure = "others will use a relay; check the bootstrap addresses"
        return Reachability(Reach.UNKNOWN, hosts, cause, cure)
    reached = outcomes.count(DialOutcome.REACHED)
    share = f"{reached} of {len(outcomes)} peers could connect to {join_host_port(hosts[0], port)}"
    if reached >= AGREEING_ANSWERS or reached == len(outcomes):
        scope, cure = _scope(hosts)
        return Reachability(Reach.REACHABLE, hosts, f"{scope}: {share}", cure)
    if reached:
        cause = f"cannot tell whether others reach this machine: {share}"
        return Reachability(Reach.UNKNOWN, hosts, cause, _cure_for(outcomes, hosts, port))
    cause = f"others cannot reach this machine: {share} ({_reason(outcomes)})"
    return Reachability(Reach.UNREACHABLE, hosts, cause, _cure_for(outcomes, hosts, port))


def _outcomes(answers: Sequence[Answer], port: int) -> list[DialOutcome]:
    """Return each helper's first outcome, so that a repeated answer counts once."""
    by_helper: dict[PeerId, DialOutcome] = {}
    for answer in answers:
        outcome = answer.outcome(port)
        if outcome is not None:
            by_helper.setdefault(answer.helper, outcome)
    return list(by_helper.values())


def _observed_hosts(answers: Sequence[Answer], port: int) -> tuple[str, ...]:
    seen = Counter(
        answer.report.observed_host
        for answer in answers
        if answer.report is not None and answer.outcome(port) is not None
    )
    return tuple(host for host, _ in seen.most_common())


def _explain_no_answer(answers: Sequence[Answer]) -> str:
    return f"none of {len(answers)} peers answered" if answers else "there was no peer to ask"


def _scope(hosts: tuple[str, ...]) -> tuple[str, str]:
    """Describe from where this machine is reachable, with a hint if that may not suffice."""
    if len(hosts) > 1:
        listed = " and ".join(hosts)
        return "others can reach this machine", f"they see it at {listed}: announce all of them"
    if _is_local(hosts[0]):
        return (
            "peers on the same network can reach this machine",
            "for access from outside, forward the port and announce the public address",
        )
    return "others can reach this machine", ""


def _is_local(host: str) -> bool:
    try:
        address = ip_address(host)
    except ValueError:
        return False
    return not address.is_global  # private, carrier-grade NAT or loopback


def _reason(outcomes: Sequence[DialOutcome]) -> str:
    most_common, _ = Counter(outcomes).most_common(1)[0]
    return {
        DialOutcome.REFUSED: "connections are refused",
        DialOutcome.TIMED_OUT: "connections time out",
        DialOutcome.UNREACHABLE: "there is no route",
        DialOutcome.SOMEONE_ELSE: "another host answers there",
    }.get(most_common, "not always")


def _cure_for(outcomes: Sequence[DialOutcome], hosts: tuple[str, ...], port: int) -> str:
    failures = [outcome for outcome in outcomes if outcome is not DialOutcome.REACHED]
    most_common, _ = Counter(failures).most_common(1)[0]
    local = f"forward TCP port {port} on your router to this machine"
    return {
        DialOutcome.REFUSED: f"{local}, or announce the address that leads here",
        DialOutcome.TIMED_OUT: f"open TCP port {port} in the firewall, or {local}",
        DialOutcome.UNREACHABLE: f"announce another address than {hosts[0]}",
        DialOutcome.SOMEONE_ELSE: f"{hosts[0]} port {port} leads to another machine: {local}",
    }[most_common] + "; until then others use a relay"


# Client and server


async def find_reachability(helpers: Sequence[Contact], ask: Ask, port: int) -> Reachability:
    """Ask two helpers concurrently, then more until two agree or none is left."""
    answers: list[Answer] = []
    waiting = list(helpers[:MAX_HELPERS])
    while waiting and not is_decided(answers, port):
        missing = AGREEING_ANSWERS if not answers else 1
        batch, waiting = waiting[:missing], waiting[missing:]
        answers += await asyncio.gather(*(_ask_one(helper, ask) for helper in batch))
    return decide_reachability(answers, port)


async def _ask_one(helper: Contact, ask: Ask) -> Answer:
    try:
        report = await asyncio.wait_for(ask(helper), ASK_S)
        _require_address(helper, report)
        return Answer(helper.peer, report)
    except (PsycheError, asyncio.TimeoutError) as error:
        _log.info("a peer did not dial back", peer=helper.peer, cause=str(error) or "no answer")
        return Answer(helper.peer, None)


async def ask_over_grpc(helper: Contact, request: DialBackRequest) -> DialBackReport:
    """Request a dial-back from one helper, over a dedicated connection."""
    async with open_channel(helper.address, helper.certificate, None) as channel:
        call = channel.unary_unary(f"/{REACHABILITY_SERVICE}/DialBack")
        try:
            reply: bytes = await call(encode(request), timeout=ASK_S)
        except grpc.aio.AioRpcError as error:
            raise from_rpc_error(helper.peer, error) from error
    return decode(DialBackReport, reply)


def _require_address(helper: Contact, report: DialBackReport) -> None:
    try:
        ip_address(report.observed_host)
    except ValueError as error:
        raise RemoteError(f"peer {helper.peer} reported an invalid observed address") from error


class DialBack:
    """The dial-back server.

    It dials only the caller's source address, on a few ports, rate-limited and with nothing but a
    TLS handshake, so it cannot be used to scan or flood third parties.
    """

    def __init__(
        self,
        clock: Clock,
        dial_s: float = DIAL_S,
        is_relayed: Callable[[str], bool] = lambda _: False,
    ) -> None:
        """`is_relayed` detects relayed callers, whose source address is this machine's."""
        self._clock = clock
        self._dial_s = dial_s
        self._is_relayed = is_relayed
        self._by_host = CallerBuckets(_DIALS_PER_S, _BURST)
        self._total = TokenBucket(_TOTAL_DIALS_PER_S, _TOTAL_DIALS_PER_S)

    async def answer(self, call: Call, request: bytes) -> bytes:
        """Dial the requested ports at the caller's source address and report the outcomes."""
        query = decode(DialBackRequest, request)
        if not 0 < len(query.ports) <= MAX_PORTS or not all(0 < p < 1 << 16 for p in query.ports):
            raise WireError(WireCode.OUT_OF_RANGE, f"1 to {MAX_PORTS} ports can be asked for")
        if self._is_relayed(call.context.peer()):
            raise WireError(WireCode.OUT_OF_RANGE, "callers through a relay are not dialled back")
        host = caller_host(call.context.peer())
        now = self._clock.monotonic_s()
        if not self._by_host.of(call.caller.key).try_take(1, now) or not self._total.try_take(
            1, now
        ):
            raise Unavailable("too many dial-backs", "ask another peer, or later")
        outcomes = [
            PortOutcome(port, await dial(host, port, query.tls_fingerprint, self._dial_s))
            for port in query.ports
        ]
        return encode(DialBackReport(host, tuple(outcomes)))


def dial_back_service(wrapper: CallWrapper, dial_back: DialBack) -> grpc.GenericRpcHandler:
    """Build the dial-back service, which is open to prospective members."""
    return grpc.method_handlers_generic_handler(
        REACHABILITY_SERVICE, {"DialBack": wrapper.unary(dial_back.answer)}
    )


class JoinedServices(grpc.GenericRpcHandler):  # type: ignore[misc]
    """Several services on one server."""

    def __init__(self, *services: grpc.GenericRpcHandler) -> None:
        self._services = services

    def service(self, details: Any) -> Any:
        handlers = (service.service(details) for service in self._services)
        return next((handler for handler in handlers if handler is not None), None)


def caller_host(peer: str) -> str:
    """Return the IP address in a gRPC peer string; raise WireError if it has none."""
    address = caller_address(peer)
    if address is None:
        raise WireError(WireCode.OUT_OF_RANGE, "only callers over TCP are dialled back")
    return str(address)


async def dial(host: str, port: int, fingerprint: BlobHash, timeout_s: float) -> DialOutcome:
    """Connect over TLS and check that the server presents the expected certificate."""
    try:
        shown = await asyncio.wait_for(_shown_certificate(host, port), timeout_s)
    except asyncio.TimeoutError:
        return DialOutcome.TIMED_OUT
    except (ConnectionRefusedError, ConnectionResetError) as error:
        refused = isinstance(error, ConnectionRefusedError)
        return DialOutcome.REFUSED if refused else DialOutcome.SOMEONE_ELSE
    except ssl.SSLError:
        return DialOutcome.SOMEONE_ELSE
    except OSError:
        return DialOutcome.UNREACHABLE
    is_theirs = certificate_fingerprint(shown) == fingerprint
    return DialOutcome.REACHED if is_theirs else DialOutcome.SOMEONE_ELSE


async def _shown_certificate(host: str, port: int) -> bytes:
    """Return the certificate that a TLS server presents, without verifying it."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # not trusted: compared with the fingerprint asked for
    context.set_alpn_protocols(["h2"])
    _, writer = await asyncio.open_connection(
        host, port, ssl=context, server_hostname=TLS_SERVER_NAME
    )
    try:
        certificate: bytes | None = writer.get_extra_info("ssl_object").getpeercert(True)
    finally:
        writer.close()
        with suppress(OSError):
            await writer.wait_closed()
    return certificate or b""
