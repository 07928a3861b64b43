"""A worker's launcher: it stays connected to the host, and opens streams for its script."""

from __future__ import annotations

import asyncio
import time
from contextlib import closing, suppress
from itertools import compress
from pathlib import Path

from psyche_p2p.common.errors import ConfigError, LocalError, PsycheError, RemoteError, Unavailable
from psyche_p2p.common.ids import PeerId
from psyche_p2p.common.text import show_duration
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.launch.launcher.codes import Code, parse_code
from psyche_p2p.launch.launcher.process import ChildScript, Script
from psyche_p2p.launch.launcher.protocol import CONTROL, DATA, MACHINE_BYTES, Ending, Hello, Verdict
from psyche_p2p.launch.script.channel import ACCEPTED, CONNECT, RESTART
from psyche_p2p.launch.script.session import say
from psyche_p2p.net.libp2p.daemon import Daemon, DaemonConfig
from psyche_p2p.net.libp2p.multiaddr import Multiaddr, parse_multiaddr
from psyche_p2p.net.libp2p.ports import is_libp2p_at
from psyche_p2p.net.streams.host import StreamHost
from psyche_p2p.net.streams.stream import ANSWER_TIMEOUT_S, STREAM_ERRORS
from psyche_p2p.net.tasks import Watchdog, cancel_all, spawn

_OUTBOUND_ONLY = (parse_multiaddr("/ip4/127.0.0.1/tcp/0"),)
_DIAL_S = 3
_RETRY_S = 1.0
_POLL_S = 0.1
MAX_ABSENCE_S = 24 * 3600.0
"""A host that has finished looks like one that is stopped or suspended, perhaps for a night."""
_LONG_ROUND_TRIP_S = 0.015
"""From here on QUIC is preferred, since TCP repeats its slow start after the pause in every step.

On a LAN, TCP is faster, and takes about a third of the CPU time.
"""
_NEW_CODE = "join with the most recent code that the host has printed"
_REFUSALS = {
    Verdict.UNKNOWN.value: "the host does not know this code, which may be from an earlier launch",
    Verdict.EXPIRED.value: "this code has expired",
    Verdict.USED_UP.value: "this code has reached its limit of machines",
}


class Worker:
    """Runs a worker's script, and supplies it with connections to the host."""

    def __init__(
        self, script: Script, name: str, machine_key: Identity, max_absence_s: float = MAX_ABSENCE_S
    ) -> None:
        self._script = script
        self._name = name
        self._machine_key = machine_key
        self._max_absence_s = max_absence_s
        self._link: tuple[StreamHost, PeerId] | None = None
        """The connection on which the host has admitted this worker."""
        self._absence: str | None = None
        """Why there is no such connection, until the user has been told."""
        self._failure: PsycheError | None = None
        """Why there will never be one again."""
        self._has_joined = False
        """True once the running script has had a stream, and so may have the final weights."""
        self._must_restart = False
        self._tasks: set[asyncio.Task[None]] = set()

    async def run(self, code: Code | Path) -> int:
        """Return the script's exit code. A path names a file in which the code will appear.

        Raises:
            PsycheError: The host has refused this worker, or is gone before it joined.
        """
        spawn(self._tasks, self._follow(code))
        try:
            exit_code = await self._script.run(self._on_request)
            while self._must_restart and self._failure is None:
                self._must_restart = False
                exit_code = await self._script.run(self._on_request)
        finally:
            await cancel_all(self._tasks)
        if self._failure is not None and not self._has_joined:
            raise self._failure
        return exit_code

    def _on_request(self, request: bytes) -> None:
        if request == CONNECT:
            spawn(self._tasks, self._supply_stream())
        elif request == RESTART:
            self._must_restart = True
            self._has_joined = False

    async def _supply_stream(self) -> None:
        channel = self._script.channel
        assert channel is not None, "the request came through it"
        while self._failure is None:
            self._tell_absence()
            if self._link is not None:
                streams, host = self._link
                with suppress(*STREAM_ERRORS), closing(await streams.open(host, DATA)) as stream:
                    if await stream.read(1) == ACCEPTED:
                        self._has_joined = True
                        await channel.send({}, stream)
                        return
            await asyncio.sleep(_POLL_S)
        is_refused = isinstance(self._failure, ConfigError)
        await channel.send({"error": str(self._failure), "is_refused": is_refused})

    def _tell_absence(self) -> None:
        if self._absence is not None:
            say(f"{self._absence}. This worker gives up after {show_duration(self._max_absence_s)}")
            self._absence = None

    async def _follow(self, code: Code | Path) -> None:
        """Stay connected until the host is gone or refuses, and then end a script that waits."""
        try:
            await self._stay_connected(await _await_code(code))
            self._failure = Unavailable(
                "the host has finished without this worker", "the result is on the host"
            )
        except (LocalError, Unavailable) as error:
            self._failure = error
        if not self._has_joined and isinstance(self._script, ChildScript):
            self._script.terminate()

    async def _stay_connected(self, code: Code) -> None:
        """Return when the host has finished. Raises Unavailable if it stays away for too long."""
        is_first_try = True
        seen_s = time.monotonic()
        while True:
            answering = await _find_answering(code)
            for address in answering:
                try:
                    if await self._visit(code, address):
                        return
                except ConfigError:
                    if address == answering[-1]:
                        raise
                    continue  # in this LAN, the host's private address may be another machine's
                except (Unavailable, RemoteError, OSError, asyncio.TimeoutError):
                    continue
                seen_s = time.monotonic()
                break
            else:
                if time.monotonic() > seen_s + self._max_absence_s:
                    raise Unavailable(
                        f"the host has not answered for {show_duration(self._max_absence_s)}",
                        "if it has finished, the result is there; otherwise join again with the "
                        "same code once it is back",
                    )
                if is_first_try:
                    self._absence = _describe_silence(code)
            is_first_try = False
            if not self._has_joined:  # else the script may no longer need the host
                self._tell_absence()
            await asyncio.sleep(_RETRY_S)

    async def _visit(self, code: Code, address: Multiaddr) -> bool:
        """Hold one connection until it ends, and return True if the host has finished."""
        # A daemon of its own, since libp2p backs off for minutes from an address that has failed.
        config = DaemonConfig(Identity.generate(), _OUTBOUND_ONLY, is_private=True)
        async with Daemon(config) as daemon:
            await _dial(daemon, code.host, address)
            streams = StreamHost(daemon)
            with closing(await streams.open(code.host, CONTROL)) as stream:
                machine = self._machine_key.derive_secret(f"worker of {code.host}", MACHINE_BYTES)
                with Watchdog(ANSWER_TIMEOUT_S):
                    await stream.write(Hello(code.secret, machine, self._name).encode())
                    verdict = await stream.read_exactly(1)
                if verdict != Verdict.ADMITTED.value:
                    raise ConfigError(
                        _REFUSALS.get(verdict, "the host refused this worker"), _NEW_CODE
                    )
                transport = "QUIC" if stream.remote.is_quic else "TCP"
                say(f"connected to the host at {address.host} over {transport}")
                self._absence = None
                self._link = streams, code.host
                ending = await stream.read(1)
                self._link = None
            if ending == Ending.STOPPED.value:
                self._absence = "the host has stopped; waiting for it to resume"
            elif ending != Ending.FINISHED.value:
                self._absence = "the connection to the host is lost; waiting for it to come back"
        return ending == Ending.FINISHED.value


def _describe_silence(code: Code) -> str:
    places = ", ".join(f"{address.host} port {address.port}" for address in code.addresses)
    return (
        f"the host does not answer at {places}; waiting for it. Check that it is running, and "
        "that its firewall allows that port. From another network, use a VPN or --announce"
    )


async def _await_code(code: Code | Path) -> Code:
    if isinstance(code, Code):
        return code
    while not code.exists():  # noqa: ASYNC110, ASYNC240
        await asyncio.sleep(_POLL_S)
    return parse_code(code.read_text())  # noqa: ASYNC240


async def _find_answering(code: Code) -> list[Multiaddr]:
    """Return the addresses at which libp2p answers, those of a LAN or VPN first."""
    addresses = sorted(code.addresses, key=lambda address: address.is_public)
    answers = await asyncio.gather(*(is_libp2p_at(address, _DIAL_S) for address in addresses))
    return list(compress(addresses, answers))


async def _dial(daemon: Daemon, host: PeerId, address: Multiaddr) -> None:
    try:
        if await _is_distant(address):
            with suppress(Unavailable):  # often only TCP is forwarded
                await daemon.control.connect(host, [address.as_quic], _DIAL_S)
                return
        await daemon.control.connect(host, [address])
    except ConfigError as error:
        cause = f"the machine at {address.host} does not have the key that this code names"
        raise ConfigError(cause, _NEW_CODE) from error


async def _is_distant(address: Multiaddr) -> bool:
    """Time a few TCP handshakes: the address alone does not tell a LAN from a VPN."""
    if address.ip is not None and address.ip.is_loopback:  # also ssh's tunnel, which is only TCP
        return False
    for _ in range(3):
        began_s = time.monotonic()
        with Watchdog(_DIAL_S):
            _, writer = await asyncio.open_connection(address.host, address.port)
        writer.close()
        if time.monotonic() - began_s < _LONG_ROUND_TRIP_S:
            return False
    return True
