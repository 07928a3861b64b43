"""The bulk plane over a high-latency path: the connect timeout must allow for the handshake."""

from __future__ import annotations

from pathlib import Path

from lab.wan.links import PathProfile
from lab.wan.proxy import TcpProxy

from tests.support.net.builders import make_blob, make_person, member_client, serve_members
from tests.support.net.tcp import TcpContact

SERVER, ALICE = make_person("server"), make_person("alice")


async def test_high_latency_member_is_reached_at_first_attempt(tmp_path: Path) -> None:
    blob = make_blob(1)
    async with serve_members(SERVER, tmp_path, [ALICE]) as host:
        blob_hash = host.store.add(blob)
        far = PathProfile(delay_ms=300)
        async with (
            TcpProxy("127.0.0.1", host.port, far) as proxy,
            member_client(ALICE) as client,
        ):
            contact = TcpContact(SERVER.pinned, f"127.0.0.1:{proxy.port}")
            chunks = [chunk async for chunk in client.fetch(contact, blob_hash, [0])]
    assert b"".join(chunks) == blob.to_bytes()
