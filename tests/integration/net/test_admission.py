"""Only trusted certificates reach the member service, on real sockets."""

import asyncio
import contextlib
import time
from contextlib import closing
from pathlib import Path

import grpc
import pytest

from psyche_p2p.common.errors import RemoteError
from psyche_p2p.crypto.certificate import TLS_SERVER_NAME, make_certificate
from psyche_p2p.net.bulk.auth import MemberTrust, pin_certificate
from psyche_p2p.net.bulk.protocol import (
    JOINER_SERVICE,
    MEMBER_SERVICE,
    NotAdmitted,
    NotHeld,
    Unreachable,
)
from psyche_p2p.net.bulk.server import ServerLimits
from tests.support.manual_clock import ManualClock
from tests.support.net.builders import (
    NO_DIGEST,
    Host,
    Person,
    joiner_client,
    make_blob,
    make_person,
    member_client,
    serve_joiners,
    serve_members,
)
from tests.support.net.tcp import TcpContact
from tests.support.timeouts import NEVER_S

SERVER, ALICE, BOB = (make_person(name) for name in ("server", "alice", "bob"))


async def ask(host: Host, person: Person) -> None:
    async with member_client(person) as client:
        await client.have(host.contact(), [])


async def ask_until_served(host: Host, person: Person) -> None:
    """Retry a call, because a connection made during a renewal may reach the old server."""
    for _ in range(20):
        with contextlib.suppress(Unreachable):
            await ask(host, person)
            return
        await asyncio.sleep(0.05)
    await ask(host, person)


async def test_member_is_served(tmp_path: Path) -> None:
    async with serve_members(SERVER, tmp_path, [ALICE]) as host:
        await ask(host, ALICE)


async def test_non_member_is_refused_until_admitted(tmp_path: Path) -> None:
    async with serve_members(SERVER, tmp_path, [ALICE]) as host:
        with pytest.raises(Unreachable):
            await ask(host, BOB)
        await host.trust_only(ALICE, BOB)
        await ask_until_served(host, BOB)


async def test_empty_trust_refuses_even_the_server_itself(tmp_path: Path) -> None:
    async with serve_members(SERVER, tmp_path, []) as host:
        with pytest.raises(NotAdmitted):
            await ask(host, SERVER)
        with pytest.raises(Unreachable):
            await ask(host, ALICE)


async def test_caller_without_certificate_is_refused(tmp_path: Path) -> None:
    async with serve_members(SERVER, tmp_path, [ALICE]) as host:
        credentials = grpc.ssl_channel_credentials(SERVER.pinned.pem)
        await require_refused(host, credentials)


async def test_stolen_certificate_with_another_key_is_refused(tmp_path: Path) -> None:
    async with serve_members(SERVER, tmp_path, [ALICE]) as host:
        credentials = grpc.ssl_channel_credentials(
            SERVER.pinned.pem, BOB.tls.private_key_pem, ALICE.tls.certificate_pem
        )
        await require_refused(host, credentials)


async def require_refused(host: Host, credentials: grpc.ChannelCredentials) -> None:
    options = [("grpc.ssl_target_name_override", TLS_SERVER_NAME)]
    async with grpc.aio.secure_channel(host.contact().address, credentials, options) as channel:
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await channel.unary_unary(f"/{MEMBER_SERVICE}/Have")(b"", timeout=10)
    assert caught.value.code() is grpc.StatusCode.UNAVAILABLE


@pytest.mark.parametrize("span", [(-7200, -3600), (3600, 7200)], ids=["expired", "not yet valid"])
async def test_member_certificate_outside_its_validity_is_refused(
    span: tuple[int, int], tmp_path: Path
) -> None:
    now = int(time.time())
    late = make_person("late", (now + span[0], now + span[1]))

    async with serve_members(SERVER, tmp_path, [ALICE, late]) as host:
        with pytest.raises((Unreachable, NotAdmitted)):
            await ask(host, late)


async def test_refused_connection_is_closed_without_the_whole_linger(tmp_path: Path) -> None:
    """Or a joiner that called before its admission would miss its first rounds."""
    limits = ServerLimits(linger_s=NEVER_S)
    async with serve_members(ALICE, tmp_path, [], server_limits=limits) as host:
        reader, writer = await asyncio.open_connection("127.0.0.1", host.port)
        with closing(writer):
            writer.write(b"this is no handshake")
            await reader.read()
        assert reader.at_eof()


def test_certificate_expires_on_open_channel() -> None:
    clock = ManualClock(ALICE.pinned.not_after_ms)
    trust = MemberTrust(clock)
    trust.replace([ALICE.pinned])
    assert trust.find_member(ALICE.pinned.fingerprint) == ALICE.peer
    clock.advance_ms(1)
    assert trust.find_member(ALICE.pinned.fingerprint) is None


async def test_removed_member_is_refused_on_open_channel(tmp_path: Path) -> None:
    async with serve_members(SERVER, tmp_path, [ALICE]) as host, member_client(ALICE) as client:
        await client.have(host.contact(), [])
        host.trust.replace([BOB.pinned])  # the channel stays open, but each call is checked
        with pytest.raises(NotAdmitted):
            await client.have(host.contact(), [])
        for method in (
            client.compare(host.contact(), NO_DIGEST),
            client.push(host.contact(), []),
            client.manifest(host.contact(), make_blob(1).blob_hash),
        ):
            with pytest.raises(NotAdmitted):
                await method


async def test_removing_member_aborts_its_stream(tmp_path: Path) -> None:
    async with serve_members(SERVER, tmp_path, [ALICE]) as host:
        blob_hash = host.store.add(make_blob(30))
        received = []
        async with member_client(ALICE) as client:

            async def read_on() -> None:
                async for chunk in client.fetch(host.contact(), blob_hash, range(30)):
                    host.trust.replace([BOB.pinned])
                    received.append(chunk)

            with pytest.raises(NotAdmitted):
                await read_on()
        assert 0 < len(received) < 30


async def test_calls_continue_during_membership_change(tmp_path: Path) -> None:
    async with serve_members(SERVER, tmp_path, [ALICE]) as host:
        blob_hash = host.store.add(make_blob(20))
        async with member_client(ALICE) as client:
            received = 0
            async for _ in client.fetch(host.contact(), blob_hash, range(20)):
                if received == 2:
                    await host.trust_only(ALICE, BOB)
                    await ask_until_served(host, BOB)
                received += 1
            assert received == 20


async def test_renewed_certificate_replaces_the_old_one(tmp_path: Path) -> None:
    now = int(time.time())
    renewed = make_person("alice", (now - 60, now + 7200))
    assert renewed.peer == ALICE.peer

    async with serve_members(SERVER, tmp_path, [ALICE]) as host:
        await ask(host, ALICE)
        await host.trust_only(renewed)
        await ask_until_served(host, renewed)
        with pytest.raises((Unreachable, NotAdmitted)):
            await ask(host, ALICE)


async def test_server_with_wrong_certificate_is_rejected(tmp_path: Path) -> None:
    async with serve_members(SERVER, tmp_path, [ALICE]) as host:
        impostor = TcpContact(BOB.pinned, host.contact().address)
        async with member_client(ALICE) as client:
            with pytest.raises(Unreachable):
                await client.have(impostor, [])


def test_pinning_requires_the_peers_signature() -> None:
    tls = ALICE.tls
    with pytest.raises(RemoteError):
        pin_certificate(BOB.peer, tls.certificate_der, tls.signature)
    with pytest.raises(RemoteError):
        pin_certificate(ALICE.peer, tls.certificate_der, BOB.tls.signature)
    with pytest.raises(RemoteError):
        pin_certificate(ALICE.peer, b"\0" * 100_000, tls.signature)


async def test_two_hundred_members_can_call(tmp_path: Path) -> None:
    members = [make_person(f"member {number}") for number in range(200)]

    async with serve_members(SERVER, tmp_path, members) as host:
        for person in members[::40]:
            await ask(host, person)


async def test_joiner_reaches_only_public_blobs_and_methods(tmp_path: Path) -> None:
    async with serve_members(SERVER, tmp_path, [ALICE]) as host:
        public, private = host.store.add(make_blob(2, 1)), host.store.add(make_blob(2, 2))
        async with serve_joiners(host, [public]) as port, joiner_client() as client:
            contact = host.contact(port)
            assert [len(chunk) async for chunk in client.fetch(contact, public, [0])] == [1 << 20]
            with pytest.raises(NotHeld):
                await client.manifest(contact, private)
            with pytest.raises(NotHeld):
                _ = [chunk async for chunk in client.fetch(contact, private, [0])]
            seen = await client.have(contact, [public, private])
            assert [holding.chunk_count for holding in seen] == [2, 0]
            await require_no_member_methods(contact)
            with pytest.raises(Unreachable):  # the members' server asks for a certificate
                await client.manifest(host.contact(), public)


async def require_no_member_methods(contact: TcpContact) -> None:
    options = [("grpc.ssl_target_name_override", TLS_SERVER_NAME)]
    credentials = grpc.ssl_channel_credentials(SERVER.pinned.pem)
    paths = [
        *(f"/{MEMBER_SERVICE}/{name}" for name in ("Have", "Fetch", "Pull", "Push", "Compare")),
        *(f"/{JOINER_SERVICE}/{name}" for name in ("Pull", "Push", "Compare")),
        f"/{JOINER_SERVICE}/../{MEMBER_SERVICE}/Have",
    ]
    async with grpc.aio.secure_channel(contact.address, credentials, options) as channel:
        for path in paths:
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await channel.unary_unary(path)(b"", timeout=10)
            assert caught.value.code() is grpc.StatusCode.UNIMPLEMENTED, path


def test_certificate_signed_by_member_certificate_is_refused(tmp_path: Path) -> None:
    """TLS treats a member's certificate as a root, but what it signs is not trusted."""
    trust = MemberTrust(ManualClock(int(time.time() * 1000)))
    trust.replace([ALICE.pinned])
    now = int(time.time())
    other = make_certificate(ALICE.identity, now - 5, now + 5000)
    assert trust.find_member(other.fingerprint) is None
