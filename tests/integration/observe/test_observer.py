"""Interoperability: the py-libp2p observer verifies what go-libp2p peers publish."""

import asyncio
import importlib.util
import json
import sys
from asyncio.subprocess import DEVNULL, PIPE, Process
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from itertools import count

import pytest

from psyche_p2p import wire
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.common.ids import BlockHash, Height, View
from psyche_p2p.config import load_run_config, run_id
from psyche_p2p.net.libp2p.daemon import Daemon
from psyche_p2p.wire import encode_frame
from tests.support.net.gossip import SigningGossip, gossip_of
from tests.support.net.real import daemons, kill, until
from tests.support.node.builders import NANO

pytestmark = [
    pytest.mark.skipif(
        importlib.util.find_spec("libp2p") is None, reason="the observer extra is not installed"
    ),
]
RUN = run_id(load_run_config(NANO))


def precommit(height: int) -> wire.Vote:
    block = BlockHash(height.to_bytes(32, "big"))
    return wire.Vote(Height(height), View(0), wire.VoteStep.PRECOMMIT, block)


@asynccontextmanager
async def observer(daemons: Sequence[Daemon], *arguments: str) -> AsyncIterator[Process]:
    code = "from psyche_p2p.cli.main import main; main()"
    peers = [f"--peer={daemon.listen[0]}/p2p/{daemon.peer_id}" for daemon in daemons]
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-W", "ignore", "-c", code, "inspect", "gossip", "--json"),
        *(f"--config={NANO}", *peers, *arguments),
        stdin=DEVNULL,
        stdout=PIPE,
        stderr=PIPE,
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.terminate()
        await process.communicate()


@dataclass
class Observed:
    """A peer that is connected to an observer."""

    daemon: Daemon
    gossip: SigningGossip
    process: Process
    heights: Iterator[int]

    async def wait_until_observed(self) -> None:
        await publish_until_seen(
            self.process, self.gossip, [next(self.heights) for _ in range(200)]
        )


@asynccontextmanager
async def observed_alice() -> AsyncIterator[Observed]:
    async with (
        daemons("alice") as (alice,),
        gossip_of(alice, RUN) as gossip,
        observer([alice]) as process,
    ):
        observed = Observed(alice, gossip, process, count())
        await observed.wait_until_observed()
        yield observed


async def next_observation(process: Process) -> dict[str, object]:
    assert process.stdout is not None
    observation: dict[str, object] = json.loads(await process.stdout.readline())
    return observation


async def publish_until_seen(
    process: Process, gossip: SigningGossip, heights: Sequence[int]
) -> None:
    """Publish until the observer reports a message: the mesh takes a while to form."""
    seen = asyncio.create_task(next_observation(process))
    for height in heights:
        await gossip.publish(precommit(height))
        if (await asyncio.wait({seen}, timeout=0.2))[0]:
            return
    raise AssertionError("the observer received nothing")


async def test_observer_verifies_daemon_gossip() -> None:
    async with (
        daemons("alice", "bob") as (alice, bob),
        gossip_of(alice, RUN) as at_alice,
        gossip_of(bob, RUN) as at_bob,
        observer([alice]) as process,
    ):
        await publish_until_seen(process, at_alice, range(1000, 1200))
        await publish_until_seen(process, at_bob, range(2000, 2200))  # two hops away
        await at_bob.pass_on(b"junk")  # which is not forwarded
        await at_alice.pass_on(b"junk")
        sent = [
            await publisher.publish(precommit(height))
            for height in range(10)
            for publisher in (at_alice, at_bob)
        ]
        expected = {envelope.id.hex(): envelope.sender for envelope in sent}
        senders: dict[object, object] = {}
        counts = []
        while len(senders) < len(expected):
            observation = await next_observation(process)
            if observation["id"] in expected:
                senders[observation["id"]] = observation["sender"]
                counts.append(observation["precommits"])
        assert senders == expected
        assert sorted(map(str, counts)) == ["1"] * 10 + ["2"] * 10
        process.terminate()
        _, errors = await process.communicate()
        assert process.returncode == ExitCode.OK
        assert json.loads(errors.splitlines()[-1])["refused"] == {"malformed": 1}


@pytest.mark.nightly
async def test_observer_survives_garbage_frame() -> None:
    async with observed_alice() as alice:
        for garbage in (encode_frame(b"\xff" * 20), b"\xff" * 20):
            for subscriber in alice.gossip.mesh._subscribers.values():
                subscriber.send(garbage)
            await alice.wait_until_observed()
        assert alice.process.returncode is None


@pytest.mark.nightly
async def test_observer_reconnects_to_restarted_peer() -> None:
    async with observed_alice() as alice:
        kill(alice.daemon)
        await alice.daemon.running(after_generation=0)
        await until(lambda: _has_peers(alice.gossip))
        await alice.wait_until_observed()


async def _has_peers(gossip: SigningGossip) -> bool:
    return len(await gossip.peers()) > 0
