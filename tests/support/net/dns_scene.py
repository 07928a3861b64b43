"""Dials a daemon by its DNS name, before and after resolv.conf is replaced.

Run `dns_scene.py FOLDER` in new mount and network namespaces, since it mounts FOLDER over /etc.
"""

import asyncio
import shutil
import socket
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

from psyche_p2p.net.libp2p.daemon import Daemon
from psyche_p2p.net.libp2p.multiaddr import parse_multiaddr
from tests.support.net.real import daemon_of

_HEADER_BYTES = 12
_ONE_ANSWER = bytes.fromhex("8180 0001 0001 0000 0000")
_LOOPBACK_RECORD = bytes.fromhex("c00c 0001 0001 00000000 0004 7f000001")


class NameServer(asyncio.DatagramProtocol):
    """Answers every question with the address 127.0.0.1 (RFC 1035)."""

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def datagram_received(self, data: bytes, addr: Any) -> None:
        question_end = data.index(0, _HEADER_BYTES) + 5  # the name's end, its type and its class
        question = data[_HEADER_BYTES:question_end]
        self.transport.sendto(data[:2] + _ONE_ANSWER + question + _LOOPBACK_RECORD, addr)


async def serve_names(ip: str, settings: Path) -> asyncio.DatagramTransport:
    """Start a name server, and rename new settings into place, as systemd-resolved does."""
    draft = settings.with_suffix(".new")
    draft.write_text(f"nameserver {ip}\n")
    draft.replace(settings)
    loop = asyncio.get_running_loop()
    transport, _ = await loop.create_datagram_endpoint(NameServer, (ip, 53), family=socket.AF_INET)
    return transport


async def dial_by_name(caller: Daemon, callee: Daemon) -> None:
    address = parse_multiaddr(f"/dns4/peer.example/tcp/{callee.listen[0].port}")
    await caller.control.connect(callee.peer_id, [address])


async def play(settings: Path) -> None:
    first_server = await serve_names("127.0.0.53", settings)
    async with daemon_of("alice") as alice, daemon_of("bob") as bob, daemon_of("carol") as carol:
        with closing(first_server):
            await dial_by_name(alice, bob)
        sys.stdout.write("resolved\n")
        with closing(await serve_names("127.0.0.54", settings)):
            await asyncio.wait_for(alice.running(after_generation=0), 60)
            await dial_by_name(alice, carol)
        sys.stdout.write("resolved again\n")
        sys.stdout.write(f"restarts without names: {bob.restarts}\n")


def main(folder: Path) -> None:
    etc = folder / "etc"
    etc.mkdir()
    shutil.copy("/etc/ld.so.cache", etc)  # for the launcher's interpreter
    settings = folder / "stub-resolv.conf"
    (etc / "resolv.conf").symlink_to(settings)
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    subprocess.run(["mount", "--bind", etc, "/etc"], check=True)
    asyncio.run(play(settings))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
