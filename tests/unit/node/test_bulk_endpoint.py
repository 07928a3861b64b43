"""The bulk endpoint's bandwidth limit, on real sockets."""

import asyncio
import math
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from psyche_p2p.blobs import SealedBlob
from psyche_p2p.common.clock import SystemClock
from psyche_p2p.common.ids import RoundIndex, Tier
from psyche_p2p.net.bulk.auth import MemberTrust
from psyche_p2p.net.bulk.rpc import StreamRpc
from psyche_p2p.net.gossip.statement_pool import StatementPool
from psyche_p2p.node.endpoints.bulk_endpoint import (
    NO_FRONTIER,
    BulkEndpoint,
    Credentials,
    ServedRun,
)
from psyche_p2p.wire.requests import ParameterOffer, Service
from tests.support.coordinator.world import make_config
from tests.support.net.builders import (
    CHUNK,
    RUN,
    make_blob,
    make_person,
    member_client,
    open_store,
)
from tests.support.net.tcp import TcpContact, TcpTransport
from tests.support.timeouts import NEVER_S

Fetch = Callable[[SealedBlob], Coroutine[None, None, int]]
ALICE = make_person("alice")
CHUNKS = 5
PARAMETERS, UPDATE = make_blob(CHUNKS, seed=1), make_blob(CHUNKS, seed=2)
RATE_CHUNKS = 2
MEMBER = make_person("member")


def open_endpoint(
    folder: Path, transport: TcpTransport, parameters_bytes_per_s: float = math.inf
) -> tuple[BulkEndpoint, ServedRun]:
    """Create the endpoint of a member that trusts Alice."""
    clock = SystemClock()
    store, trust = open_store(folder / "member"), MemberTrust(clock)
    trust.replace([ALICE.pinned])
    statements = StatementPool(RUN, lambda _: True, NO_FRONTIER, lambda _: None)
    served = ServedRun(make_config(), store, statements, parameters_bytes_per_s)
    credentials = Credentials(MEMBER.identity, MEMBER.tls, trust)
    return BulkEndpoint(StreamRpc(transport), credentials, served, clock), served


@asynccontextmanager
async def serving(folder: Path, parameters_bytes_per_s: float) -> AsyncIterator[Fetch]:
    """Serve a snapshot and an update; yield a function that downloads one and counts its bytes."""
    transport = TcpTransport()
    endpoint, served = open_endpoint(folder, transport, parameters_bytes_per_s)
    for blob in (PARAMETERS, UPDATE):
        served.store.add(blob)
    for number, blob in enumerate((PARAMETERS, make_blob(1), make_blob(2))):  # no longer the newest
        served.offers.offer(ParameterOffer(Tier(0), RoundIndex(number), blob.blob_hash, 1))

    async with endpoint, transport, member_client(ALICE) as client:
        contact = TcpContact(MEMBER.pinned, f"127.0.0.1:{transport.ports[Service.MEMBERS]}")

        async def fetch(blob: SealedBlob) -> int:
            pieces = client.fetch(contact, blob.blob_hash, range(CHUNKS))
            return sum([len(piece) async for piece in pieces])

        yield fetch


@pytest.mark.slow
async def test_snapshots_are_rate_limited(tmp_path: Path) -> None:
    async with serving(tmp_path, RATE_CHUNKS * CHUNK) as fetch:
        began = asyncio.get_running_loop().time()
        assert await fetch(PARAMETERS) == PARAMETERS.manifest.size_bytes
        took_s = asyncio.get_running_loop().time() - began
    assert took_s > (CHUNKS - 2) / RATE_CHUNKS, "the first chunk is the burst, the last is small"


async def test_update_does_not_wait_for_a_rate_limited_snapshot(tmp_path: Path) -> None:
    async with serving(tmp_path, CHUNK / NEVER_S) as fetch:
        slow = asyncio.create_task(fetch(PARAMETERS))
        assert await fetch(UPDATE) == UPDATE.manifest.size_bytes
        assert slow.cancel()
        await asyncio.wait([slow])
