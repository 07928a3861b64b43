"""The log arrives complete and verified despite faulty sources, on real sockets."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from pathlib import Path

import pytest

from psyche_p2p.common.errors import Unavailable
from psyche_p2p.common.ids import short_id
from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.log_format import begin_log
from psyche_p2p.net.bulk.client import Contact
from psyche_p2p.net.download.log_fetch import fetch_log
from psyche_p2p.wire import DecidedBlock
from tests.support.coordinator.recorded import Recorded
from tests.support.coordinator.world import make_config
from tests.support.net import log_sources
from tests.support.net.builders import (
    LONG_TIMEOUTS,
    Host,
    joiner_client,
    make_person,
    member_client,
    serve_joiners,
    serve_members,
)
from tests.support.net.log_sources import BlockList, LogTrick
from tests.support.net.tcp import TcpContact

ALICE = make_person("alice")
SOURCES = [make_person(f"source {number}") for number in range(2)]
RECORDED = Recorded(make_config(run={"total_rounds": 40}))
GENESIS = begin_log(RECORDED.head)


@asynccontextmanager
async def serving(folder: Path, *tricks: LogTrick | None) -> AsyncIterator[list[Host]]:
    """Run one member that serves the log per trick (None: honest)."""
    async with AsyncExitStack() as stack:
        hosts, blocks = [], RECORDED.decided
        for person, trick in zip(SOURCES, tricks, strict=False):
            make_service = None if trick is None else log_sources.serving_log(blocks, trick)
            directory, log = folder / person.peer[-8:], BlockList(blocks)
            serve = serve_members(person, directory, [ALICE], log=log, make_service=make_service)
            hosts.append(await stack.enter_async_context(serve))
        yield hosts


async def fetch(contacts: list[Contact], start: State = GENESIS) -> list[State]:
    """Return the states after `start`, as a member fetches them."""
    async with member_client(ALICE, LONG_TIMEOUTS) as client:
        return [state async for _, state in fetch_log(client, contacts, start)]


async def test_lagging_peer_resumes_at_its_height(tmp_path: Path) -> None:
    sent: list[int] = []
    async with serving(tmp_path, None, log_sources.counts(sent)) as hosts:
        states = await fetch([hosts[0].contact()])
        assert await fetch([hosts[1].contact()], states[29]) == states[30:]
    assert states[-1] == RECORDED.world.state
    assert sent == list(range(31, len(RECORDED.decided) + 1))


async def test_joiner_without_certificate_fetches_the_log(tmp_path: Path) -> None:
    async with (
        serving(tmp_path, None) as hosts,
        serve_joiners(hosts[0], [], log=BlockList(RECORDED.decided)) as joiner_port,
        joiner_client() as client,
    ):
        blocks = fetch_log(client, [hosts[0].contact(joiner_port)], GENESIS)
        assert [decided async for decided, _ in blocks] == RECORDED.decided


ATTACKS = {
    "forged": (log_sources.forges_from(1), "did not sign"),
    "forged later": (log_sources.forges_from(35), "did not sign"),
    "gap": (log_sources.skips(5), "a block of height 6, not 5"),
    "too many": (log_sources.exceeds_by(1), "more than the"),
    "far too many": (log_sources.exceeds_by(80), "more than the"),
}


@pytest.mark.parametrize("attack", ATTACKS)
async def test_error_names_all_sources_if_all_are_byzantine(attack: str, tmp_path: Path) -> None:
    trick, reason = ATTACKS[attack]
    async with serving(tmp_path, trick, trick) as hosts:
        with pytest.raises(Unavailable, match=reason) as caught:
            await fetch([host.contact() for host in hosts])
    for host in hosts:
        assert short_id(host.person.peer) in str(caught.value)


@pytest.mark.ci_cases("10")
@pytest.mark.parametrize("height", [1, 10, 33])
async def test_source_that_crashes_midway_is_replaced(height: int, tmp_path: Path) -> None:
    has_crashed = asyncio.Event()
    tasks: list[asyncio.Task[None]] = []

    def kill() -> None:
        tasks.append(asyncio.create_task(hosts[0].crash()))
        has_crashed.set()

    async def after_crash(rest: Sequence[DecidedBlock], count: int) -> AsyncIterator[DecidedBlock]:
        await has_crashed.wait()
        for decided in rest[:count]:
            yield decided

    async with serving(tmp_path, log_sources.dies_at(height, kill), after_crash) as hosts:
        states = await fetch([host.contact() for host in hosts])
        await asyncio.gather(*tasks)
    assert states[-1] == RECORDED.world.state


async def test_no_usable_source_raises(tmp_path: Path) -> None:
    with pytest.raises(Unavailable, match="no peer is known to have it"):
        await fetch([])
    absent = TcpContact(SOURCES[0].pinned, "127.0.0.1:1")
    with pytest.raises(Unavailable, match="cannot be reached"):
        await fetch([absent])


def test_closing_early_cancels_requests(tmp_path: Path) -> None:
    async def play() -> None:
        before = asyncio.all_tasks()
        async with (
            serving(tmp_path, None, log_sources.stalls_at(1)) as hosts,
            member_client(ALICE) as client,
        ):
            contacts = [host.contact() for host in hosts]
            fetching = fetch_log(client, contacts, GENESIS)
            async with aclosing(fetching):
                async for decided, _ in fetching:
                    assert decided.block.height == 1
                    break
        assert asyncio.all_tasks() == before

    asyncio.run(asyncio.wait_for(play(), 30))
