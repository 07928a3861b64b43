"""Relay probe: a peer behind a relay echoes a large payload to itself through a circuit.

Relays are untrusted. The probe detects one that is broken, or that cuts circuits short as libp2p's
relays do (128 KiB), before the peer advertises it.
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
    """The result of a relay probe."""

    sent_bytes: int
    returned_bytes: int
    cause: str

    @property
    def is_trusted(self) -> bool:
        """True if the whole payload came back intact, so the relay can carry blobs."""
        return self.returned_bytes == self.sent_bytes and not self.cause

    def __str__(self) -> str:
        if self.is_trusted:
            return f"the circuit carried {self.sent_bytes} bytes and back"
        return (
            f"the circuit is not trusted: {self.returned_bytes} of {self.sent_bytes} bytes "
            f"came back ({self.cause or 'it ended'}); use another relay"
        )


async def try_relay(user: RelayUser, relay: RelayAddress) -> ProbeVerdict:
    """Probe a relay at which this peer is listening."""
    own = user.identity.peer_id
    return await probe_circuit(lambda: user.open_circuit(relay, own, RelayService.ECHO))


async def probe_circuit(
    open_circuit: Callable[[], Awaitable[socket.socket]], timeout_s: float = PROBE_S
) -> ProbeVerdict:
    """Send `PROBE_BYTES` through an echo circuit and verify what comes back."""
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
    """Read the echo; return the failure cause, or an empty string on success."""
    loop = asyncio.get_running_loop()
    while len(returned) < len(payload):
        data = await loop.sock_recv(circuit, _BLOCK_BYTES)
        if not data:
            return "it ended"
        if payload[len(returned) : len(returned) + len(data)] != data:
            return "other bytes came back than were sent"
        returned += data
    return ""
