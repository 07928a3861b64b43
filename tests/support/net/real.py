"""Test helpers for real daemons on loopback, with ephemeral ports and polling instead of sleeps."""

import asyncio
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager

from psyche_p2p.common.errors import Unavailable
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.net.libp2p.daemon import Daemon, DaemonConfig, DaemonDied
from psyche_p2p.net.libp2p.multiaddr import parse_multiaddr

LOOPBACK = (parse_multiaddr("/ip4/127.0.0.1/tcp/0"),)
_POLL_S = 0.02


def identity_of(name: str) -> Identity:
    """Derive a deterministic identity from a name."""
    return Identity.from_seed(name.encode().ljust(32, b"."))


def daemon_of(name: str, on_died: Callable[[DaemonDied], None] = lambda _: None) -> Daemon:
    return Daemon(DaemonConfig(identity_of(name), listen=LOOPBACK), on_died)


@asynccontextmanager
async def daemons(*names: str) -> AsyncIterator[list[Daemon]]:
    """Start a fully connected set of daemons."""
    async with AsyncExitStack() as stack:
        started = await asyncio.gather(
            *(stack.enter_async_context(daemon_of(name)) for name in names)
        )
        for number, daemon in enumerate(started):
            for earlier in started[:number]:
                await daemon.control.connect(earlier.peer_id, earlier.listen)
        yield started


async def until(condition: Callable[[], Awaitable[bool]]) -> None:
    """Poll until a condition holds; the test's own deadline bounds the wait."""
    while not await _holds(condition):  # noqa: ASYNC110 - the daemon has no event for it
        await asyncio.sleep(_POLL_S)


async def _holds(condition: Callable[[], Awaitable[bool]]) -> bool:
    try:
        return await condition()
    except Unavailable:  # the daemon is restarting
        return False


def kill(daemon: Daemon) -> None:
    """SIGKILL, as the kernel's out-of-memory killer would."""
    process = daemon._process
    assert process is not None
    process.kill()


@contextmanager
def suspended(daemon: Daemon) -> Iterator[None]:
    """Suspend a daemon with SIGSTOP inside `with`, like a sleeping laptop."""
    process = daemon._process
    assert process is not None
    process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        process.send_signal(signal.SIGCONT)


def kill_for_good(daemon: Daemon) -> None:
    """SIGKILL a daemon and prevent its restart."""
    assert daemon._supervisor is not None
    daemon._supervisor.cancel()
    kill(daemon)
