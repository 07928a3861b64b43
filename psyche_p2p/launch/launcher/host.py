"""The host's launcher: it prints a code, admits workers, and passes their streams to the script."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass

from psyche_p2p.common.errors import PsycheError
from psyche_p2p.common.ids import PeerId
from psyche_p2p.common.text import show_duration
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.launch.launcher.admission import Grant, StateFile, admit
from psyche_p2p.launch.launcher.codes import Code, format_code
from psyche_p2p.launch.launcher.process import Script
from psyche_p2p.launch.launcher.protocol import CONTROL, DATA, HELLO_BYTES, Ending, Hello, Verdict
from psyche_p2p.launch.script.session import HostOptions, say
from psyche_p2p.net.libp2p.daemon import Daemon, DaemonConfig
from psyche_p2p.net.libp2p.multiaddr import Multiaddr
from psyche_p2p.net.libp2p.ports import can_listen, choose_addresses
from psyche_p2p.net.limits import CallLimiter, CallLimits
from psyche_p2p.net.streams.host import PeerStream, StreamHost
from psyche_p2p.net.streams.own_address import OwnAddress
from psyche_p2p.net.streams.stream import ANSWER_TIMEOUT_S
from psyche_p2p.net.tasks import Watchdog, cancel_all, spawn

CODE_LIFE_S = 7 * 86_400
CODE_USES = 8
_LIMITS = CallLimits(concurrent_calls=64, total_calls=512)
"""Callers are told apart by address, and all tunnels of `--on` have the same."""
_FAREWELL_S = 2.0


@dataclass(frozen=True, slots=True)
class Reachability:
    """Where a host listens, and how machines outside its LAN get there."""

    listen: tuple[Multiaddr, ...]
    announce: tuple[Multiaddr, ...] = ()
    maps_port: bool = False


class Host:
    """Runs the host's script, and supplies it with workers.

    Args:
        advise_joining: Returns what a worker's user must type, given a code.
    """

    def __init__(
        self,
        script: Script,
        options: HostOptions,
        file: StateFile,
        advise_joining: Callable[[str], str],
    ) -> None:
        self.is_finished = False
        self.joined: set[tuple[bytes, str]] = set()
        """The machine and name of each worker that the script has ever accepted."""
        self.options = options
        self._script = script
        self._file = file
        self._advise_joining = advise_joining
        self._state = file.read()
        self._identity = Identity.from_seed(self._state.seed)
        self._unstored: list[Grant] = []
        self._workers: dict[PeerId, tuple[Hello, PeerStream]] = {}
        self._own: OwnAddress | None = None

    async def run(
        self, reachability: Reachability, on_listening: Callable[[Daemon], None] = lambda _: None
    ) -> int:
        """Return the script's exit code. Without a network, the script trains by itself."""
        if not self.options.resume:
            # The key and the port stay, so that waiting workers learn that their code has ended.
            self._state.grants.clear()
        async with AsyncExitStack() as stack:
            try:
                on_listening(await self._listen(stack, reachability))
            except PsycheError as error:
                if self.options.machines > 1:  # the first step would wait forever
                    raise
                say(f"warning: no worker can join, so this machine trains by itself: {error}")
            code = await self._script.run(on_request=lambda _: None)
            self.is_finished = code == 0 and not self._script.was_interrupted
            if self.is_finished:
                self._file.remove()
            await self._say_farewell()
        return code

    def issue_single_code(self) -> Code:
        """Return a code without addresses, for one machine and for as long as this process runs."""
        grant = Grant(math.inf, uses=1)
        self._unstored.append(grant)
        return Code(self._identity.peer_id, grant.secret, ())

    async def _listen(self, stack: AsyncExitStack, reachability: Reachability) -> Daemon:
        listen = reachability.listen
        former = tuple(address.with_port(address.port or self._state.port) for address in listen)
        if can_listen(former):
            listen = former
        config = DaemonConfig(self._identity, listen, reachability.announce, serves_dht=False)
        daemon = await stack.enter_async_context(Daemon(config))
        if self._state.grants and daemon.listen[0].port != self._state.port:
            say(f"warning: the port is no longer {self._state.port}, so workers need the new code")
        self._state.port = daemon.listen[0].port
        streams = StreamHost(daemon)
        streams.handle(CONTROL, self._on_control, CallLimiter(_LIMITS))
        streams.handle(DATA, self._on_data, CallLimiter(_LIMITS))
        self._own = OwnAddress(streams, is_known=lambda _: False, is_seed=True)
        tasks: set[asyncio.Task[None]] = set()
        stack.push_async_callback(cancel_all, tasks)
        spawn(tasks, streams.run([CONTROL, DATA]))
        if reachability.maps_port:
            spawn(tasks, self._map_port(self._own))
        else:
            self._print_code()
        return daemon

    async def _map_port(self, own: OwnAddress) -> None:
        """Ask the router while the script loads, since the code must wait seconds for it."""
        from psyche_p2p.net.port_mapping import keep_port_mapped  # aiohttp is slow to load

        async with keep_port_mapped(own) as has_tried:
            await has_tried.wait()
            self._print_code()
            await asyncio.Future()

    def _has_usable_code(self) -> bool:
        grants = self._state.grants
        return bool(grants) and grants[-1].judge_newcomer(time.time()) is Verdict.ADMITTED

    def _print_code(self) -> None:
        assert self._own is not None, "it listens"
        if not self._has_usable_code():
            uses = max(CODE_USES, self.options.machines - 1)
            self._state.grants.append(Grant(time.time() + CODE_LIFE_S, uses))
        self._file.write(self._state)
        grant = self._state.grants[-1]
        addresses = tuple(choose_addresses(self._own.addresses()))
        code = format_code(Code(self._identity.peer_id, grant.secret, addresses))
        left = grant.uses - len(grant.machines)
        life = show_duration(grant.expires_s - time.time())
        where = "" if self._own.is_hub else " from this LAN or VPN"
        say(f"add a machine with: {self._advise_joining(code)}")
        say(
            f"keep that code secret: it is valid for {life}, and lets up to {left} more join{where}"
        )

    async def _on_control(self, stream: PeerStream) -> None:
        with Watchdog(ANSWER_TIMEOUT_S):
            hello = Hello.decode(await stream.read_exactly(HELLO_BYTES))
        verdict = admit([*self._state.grants, *self._unstored], hello, time.time())
        if verdict is not Verdict.ADMITTED:
            if verdict is not Verdict.UNKNOWN and not self._has_usable_code():
                say(f"{hello.name} was refused, because its code has expired or is used up")
                self._print_code()
            await stream.write(verdict.value)
            await stream.linger()
            return
        self._file.write(self._state)
        self._workers[stream.peer] = hello, stream
        try:
            await stream.write(verdict.value)
            await stream.read(1)  # until the worker or its connection is gone
        finally:
            self._workers.pop(stream.peer, None)

    async def _on_data(self, stream: PeerStream) -> None:
        if stream.peer not in self._workers or self._script.channel is None:
            return
        hello, _ = self._workers[stream.peer]
        await self._script.channel.send({"name": hello.name}, stream)
        self.joined.add((hello.machine, hello.name))

    async def _say_farewell(self) -> None:
        ending = Ending.FINISHED if self.is_finished else Ending.STOPPED
        with suppress(asyncio.TimeoutError), Watchdog(_FAREWELL_S):
            for _, stream in list(self._workers.values()):
                with suppress(OSError):
                    await stream.write(ending.value)
            # The daemon would drop unsent bytes. A worker closes its stream when it has read them.
            while self._workers:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
