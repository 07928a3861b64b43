"""The transport alone between two sites, with one public hub: is data delivered, and directly?

Each site runs this module: a daemon, its paths and an echo service, driven by lines of JSON.
"""

import asyncio
import json
import os
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack, ExitStack, closing
from dataclasses import dataclass
from typing import Any

from lab.nat.routers import Internet, Nat
from psyche_p2p.common.ids import PeerId
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.net.libp2p.daemon import Daemon, DaemonConfig
from psyche_p2p.net.libp2p.multiaddr import parse_multiaddr
from psyche_p2p.net.limits import CallLimits
from psyche_p2p.net.port_mapping import keep_port_mapped
from psyche_p2p.net.streams.paths import Paths
from psyche_p2p.net.streams.stream import STREAM_ERRORS, Stream
from psyche_p2p.wire.requests import Service

_PAYLOAD_BYTES = 1 << 18
_DIRECT_WITHIN_S = 12.0
_POLL_S = 0.1


@dataclass(frozen=True, slots=True)
class Crossing:
    """The outcome of one echo between two sites."""

    is_delivered: bool
    is_direct: bool
    seconds: float


def cross(kinds: tuple[Nat, Nat], seed: int = 0) -> Crossing:
    """Have the first site echo data off the second, which it knows only by its record."""
    with Internet((Nat.PUBLIC, *kinds), seed=seed) as internet, ExitStack() as stack:
        hub = _start(stack, internet, 0, ())
        hub_record = _read(hub)
        seeds = [f"{address}/p2p/{hub_record['peer']}" for address in hub_record["addresses"]]
        sites = [_start(stack, internet, site, seeds) for site in (1, 2)]
        records = [_read(site) for site in sites]
        for process in (hub, *sites):
            _ask(process, {"learn": records})
        return Crossing(**_ask(sites[0], {"echo": records[1]["peer"]}))


def _start(
    stack: ExitStack, internet: Internet, site: int, seeds: Sequence[str]
) -> subprocess.Popen[str]:
    command = internet.command(site, [sys.executable, "-m", __spec__.name, *seeds])
    pipe = subprocess.PIPE
    return stack.enter_context(subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True))


def _ask(process: subprocess.Popen[str], request: dict[str, Any]) -> dict[str, Any]:
    print(json.dumps(request), file=process.stdin, flush=True)
    return _read(process)


def _read(process: subprocess.Popen[str]) -> dict[str, Any]:
    assert process.stdout is not None
    answer: dict[str, Any] = json.loads(process.stdout.readline())
    return answer


async def _serve(seeds: Sequence[str]) -> None:
    async with AsyncExitStack() as stack:
        daemon = await stack.enter_async_context(Daemon(DaemonConfig(Identity.generate())))
        hubs = [parse_multiaddr(seed) for seed in seeds]
        paths = await stack.enter_async_context(Paths(daemon, hubs))
        paths.serve(Service.JOINERS, _answer, CallLimits())
        await (await stack.enter_async_context(keep_port_mapped(paths.own))).wait()
        for hub in hubs:
            assert hub.peer is not None
            await paths.connect(hub.peer)
        addresses = [str(address) for address in paths.own.addresses()]
        answer = {"peer": daemon.peer_id, "addresses": addresses, "is_hub": paths.own.is_hub}
        print(json.dumps(answer), flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            request = json.loads(line)
            for record in request.get("learn", ()):
                listed = [parse_multiaddr(address) for address in record["addresses"]]
                paths.learn(record["peer"], listed, is_hub=record["is_hub"])
            answer = await _echo(paths, request["echo"]) if "echo" in request else {}
            print(json.dumps(answer), flush=True)


async def _answer(stream: Stream) -> None:
    await stream.write(await stream.read_exactly(_PAYLOAD_BYTES))
    await stream.read()  # over QUIC, closing first would lose what is unsent


async def _echo(paths: Paths, peer: PeerId) -> dict[str, Any]:
    began_s, payload = time.monotonic(), os.urandom(_PAYLOAD_BYTES)
    try:
        with closing(await paths.open(peer, Service.JOINERS)) as stream:
            await stream.write(payload)
            is_delivered = await stream.read_exactly(_PAYLOAD_BYTES) == payload
    except STREAM_ERRORS:
        is_delivered = False
    seconds = round(time.monotonic() - began_s, 2)
    while not (is_direct := await paths.connect(peer)):
        if time.monotonic() > began_s + _DIRECT_WITHIN_S:
            break
        await asyncio.sleep(_POLL_S)
    return {"is_delivered": is_delivered, "is_direct": is_direct, "seconds": seconds}


if __name__ == "__main__":
    asyncio.run(_serve(sys.argv[1:]))
