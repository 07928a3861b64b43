"""Whether a relay carries what it promises: a peer behind it sends itself more than a little.

Nobody vouches for a relay. One that is broken, or ends a circuit after a few messages as libp2p's
relays do (128 KiB), is found out before others are told to come through it.
"""

from __future__ import annotations

import asyncio
import random
import socket
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from psyche_p2p.errors import PsycheError
from psyche_p2p.net.relay.client import PROBE_BYTES, RelayUser
from psyche_p2p.net.tasks import cancel_all
from psyche_p2p.net.transport.relay_address import RelayAddress
from psyche_p2p.wire.requests import RelayService

PROBE_S = 20.0
_BLOCK_BYTES = 16 << 10


@dataclass(frozen=True, slots=True)
class ProbeVerdict:
    """What came of a probe."""

    sent_bytes: int
    returned_bytes: int
    cause: str

    @property
    def is_trusted(self) -> bool:
        """Whether blobs may go this way."""
        return self.returned_bytes == self.sent_bytes and not self.cause

    def __str__(self) -> str:
        if self.is_trusted:
            return f"the circuit carried {self.sent_bytes} bytes and back"
        return (
            f"the circuit is not trusted: {self.returned_bytes} of {self.sent_bytes} bytes "
            f"came back ({self.cause or 'it ended'}); use another relay"
        )


async def try_relay(user: RelayUser, relay: RelayAddress) -> ProbeVerdict:
    """The verdict on a relay at which this very peer is listening."""
    own = user.identity.peer_id
    return await probe_circuit(lambda: user.open_circuit(relay, own, RelayService.ECHO))


async def probe_circuit(
    open_circuit: Callable[[], Awaitable[socket.socket]], timeout_s: float = PROBE_S
) -> ProbeVerdict:
    """Send as much as an echo returns, and compare what comes back."""
    payload = random.Random(PROBE_BYTES).randbytes(PROBE_BYTES)
    try:
        circuit = await open_circuit()
    except PsycheError as error:
        return ProbeVerdict(len(payload), 0, str(error))
    returned = bytearray()
    with circuit:
        sending = asyncio.ensure_future(asyncio.get_running_loop().sock_sendall(circuit, payload))
        try:
            cause = await asyncio.wait_for(_compare(circuit, payload, returned), timeout_s)
        except asyncio.TimeoutError:
            cause = f"nothing more within {timeout_s:g} s"
        except OSError as error:
            cause = str(error)
        finally:
            await cancel_all([sending])
    return ProbeVerdict(len(payload), len(returned), cause)


async def _compare(circuit: socket.socket, payload: bytes, returned: bytearray) -> str:
    """Read until everything is back; what went wrong, or nothing."""
    loop = asyncio.get_running_loop()
    while len(returned) < len(payload):
        data = await loop.sock_recv(circuit, _BLOCK_BYTES)
        if not data:
            return "it ended"
        if payload[len(returned) : len(returned) + len(data)] != data:
            return "other bytes came back than were sent"
        returned += data
    return ""
