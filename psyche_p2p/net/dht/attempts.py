"""Dialing bootstrap addresses, and the clock check that comes with it."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass

from psyche_p2p.clock import Clock
from psyche_p2p.errors import ConfigError, PsycheError, ResourceError, Unavailable
from psyche_p2p.ids import PeerId, short_id
from psyche_p2p.net.dht.node import Dht
from psyche_p2p.net.dht.records import CLOCK_TOLERANCE_S
from psyche_p2p.net.libp2p.control import ControlSocket
from psyche_p2p.net.libp2p.multiaddr import Multiaddr
from psyche_p2p.net.tasks import cancel_all

_HANDSHAKE_TIMEOUT_S = 1.0
# multistream-select 1.0: both sides begin with this (length-prefixed) line
_MULTISTREAM_HEADER = b"\x13/multistream/1.0.0\n"


@dataclass(frozen=True, slots=True)
class Attempt:
    """The result of dialing each bootstrap address once; one success is enough."""

    reached: tuple[PeerId, ...] = ()
    failures: tuple[PsycheError, ...] = ()
    clock_offsets_s: tuple[float, ...] = ()
    """Each reached peer's clock minus ours."""

    @property
    def clock_offset_s(self) -> float:
        """The offset of least magnitude, so that one Byzantine peer cannot fail the check."""
        return min(self.clock_offsets_s, key=abs, default=0.0)


async def try_addresses(
    control: ControlSocket,
    dht: Dht,
    addresses: Sequence[Multiaddr],
    clock: Clock,
    timeout_s: float | None = None,
) -> Attempt:
    """Dial all addresses concurrently and ping the DHT node of each peer that answers."""
    tries = [asyncio.create_task(_try_one(control, dht, address, clock)) for address in addresses]
    try:
        if tries:
            await asyncio.wait(tries, timeout=timeout_s)
    finally:
        await cancel_all(tries)
    results = [task.exception() or task.result() for task in tries if not task.cancelled()]
    for result in results:
        if isinstance(result, BaseException) and not isinstance(result, PsycheError):
            raise result
    reached = [result for result in results if isinstance(result, tuple)]
    return Attempt(
        reached=tuple(peer for peer, _ in reached),
        failures=tuple(result for result in results if isinstance(result, PsycheError)),
        clock_offsets_s=tuple(offset for _, offset in reached),
    )


async def _try_one(
    control: ControlSocket, dht: Dht, address: Multiaddr, clock: Clock
) -> tuple[PeerId, float]:
    peer = address.peer
    assert peer is not None, "checked where the operator's addresses are read"
    await control.connect(peer, [address])
    asked_at_s = clock.time_ms() / 1000
    its_time_s = await dht.meet(peer)
    answered_at_s = clock.time_ms() / 1000
    return peer, its_time_s - (asked_at_s + answered_at_s) / 2


def bootstrap_error(failures: Sequence[PsycheError]) -> PsycheError:
    """Combine the failures of all bootstrap addresses into one error."""
    first = failures[0]
    if len(failures) == 1 and first.cure:
        return first
    kind = ConfigError if all(isinstance(f, ConfigError) for f in failures) else Unavailable
    cause = f"none of {len(failures)} bootstrap addresses can be reached; the first: {first.cause}"
    return kind(
        first.cause if len(failures) == 1 else cause,
        first.cure or "check the network, and ask for present addresses",
    )


def require_clock(attempt: Attempt) -> None:
    """Raise ResourceError if the local clock is too far from those of the reached peers."""
    offset_s = attempt.clock_offset_s
    if abs(offset_s) > CLOCK_TOLERANCE_S:
        direction = "behind" if offset_s > 0 else "ahead of"
        peers = ", ".join(short_id(peer) for peer in attempt.reached)
        raise ResourceError(
            f"this machine's clock is {abs(offset_s):.0f} s {direction} the swarm's ({peers})",
            "set it right, for instance with: timedatectl set-ntp true",
        )


async def is_libp2p_at(address: Multiaddr) -> bool:
    """Return whether a libp2p host answers the multistream handshake at `address`.

    Its identity cannot be checked when it may be our own: libp2p refuses to dial itself.
    """
    if address.parts[1][0] != "tcp":
        return False
    try:
        return await asyncio.wait_for(_exchange_header(address), _HANDSHAKE_TIMEOUT_S)
    except (OSError, EOFError, asyncio.TimeoutError):
        return False


async def _exchange_header(address: Multiaddr) -> bool:
    reader, writer = await asyncio.open_connection(address.host, address.port)
    try:
        writer.write(_MULTISTREAM_HEADER)
        return await reader.readexactly(len(_MULTISTREAM_HEADER)) == _MULTISTREAM_HEADER
    finally:
        writer.close()
