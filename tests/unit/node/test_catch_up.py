"""Block log sync: pulling blocks, replay, fork detection and trusted blocks."""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest

from psyche_p2p.common.errors import ConfigError, Unavailable
from psyche_p2p.common.ids import Height, PeerId
from psyche_p2p.coordinator import compute_block_hash
from psyche_p2p.coordinator.log_format import begin_log
from psyche_p2p.node.blocks import forks
from psyche_p2p.node.blocks.catch_up import BlockPuller, follow_one_log, replay_own
from psyche_p2p.node.blocks.forks import (
    ForkedLog,
    compare_later,
    require_one_log,
    require_trusted_block,
)
from psyche_p2p.node.options import TrustedBlock, parse_trusted_block
from psyche_p2p.node.storage.block_log import BlockLog
from psyche_p2p.node.tasks import TaskTree
from psyche_p2p.wire import DecidedBlock
from tests.support.coordinator.recorded import JOINS, Recorded, certify_last
from tests.support.coordinator.world import (
    World,
    identity,
    make_config,
    make_head,
    make_join,
)
from tests.support.member.follower import Follower

CONFIG = make_config(run={"total_rounds": 70})
OTHER = identity(2).peer_id
Answer = Callable[[Height, int], Sequence[DecidedBlock]]


@pytest.fixture(scope="module")
def run() -> Recorded:
    return Recorded(CONFIG)


class Client:
    """A fake bulk client that records the first height of each request."""

    def __init__(self, answer: Answer) -> None:
        self._answer = answer
        self.requested: list[int] = []

    async def log(self, _contact: object, first: Height, count: int) -> Sequence[DecidedBlock]:
        self.requested.append(first)
        return self._answer(first, count)


class Endpoint:
    """A fake endpoint and directory for one other peer."""

    peer = OTHER

    def __init__(self, to_members: Answer, to_joiners: Answer) -> None:
        self.client, self.joiner_client = Client(to_members), Client(to_joiners)

    def members(self) -> dict[str, object]:
        return {OTHER: self}

    join_endpoints = members

    def pull(self) -> Follower:
        """Pull from the other peer into a member that has no blocks."""
        lacking = Follower(World.start(CONFIG, JOINS), CONFIG, identity(1).peer_id)
        lacking.start()

        async def scenario() -> None:
            both: Any = self
            async with TaskTree() as tree:
                dispatch: Any = lacking.handle
                at_once = partial(asyncio.sleep, 0)
                puller = BlockPuller(lacking.member, both, both, tree, dispatch, at_once)
                puller.pull_from(OTHER)
                puller.pull_from(OTHER)  # it is being asked already
                (pulling,) = [task for task in asyncio.all_tasks() if "pull" in task.get_name()]
                await asyncio.wait_for(pulling, 60)

        asyncio.run(scenario())
        return lacking


def unreachable(_first: Height, _count: int) -> Sequence[DecidedBlock]:
    raise Unavailable("a stranger")


@pytest.mark.slow
def test_all_missing_blocks_are_pulled(run: Recorded) -> None:
    blocks = run.decided
    endpoint = Endpoint(unreachable, lambda first, count: blocks[first - 1 : first - 1 + count])
    assert endpoint.pull().member.state == run.world.state
    assert endpoint.client.requested == [1]
    assert endpoint.joiner_client.requested == [1, 65]


@pytest.mark.slow
def test_pull_stops_when_blocks_bring_no_progress(run: Recorded) -> None:
    """A Byzantine peer never runs out of blocks."""
    endpoint = Endpoint(lambda _, count: run.decided[1 : 1 + count], unreachable)
    assert endpoint.pull().member.state.height == 0
    assert endpoint.client.requested == [1]


@pytest.mark.slow
def test_local_log_is_replayed_in_order(run: Recorded, tmp_path: Path) -> None:
    log = BlockLog.create(tmp_path / "log", run.head)
    for decided in run.decided:
        log.append(decided)
    heights: list[int] = []
    state = replay_own(log, lambda state: heights.append(state.height))
    assert state == run.world.state
    assert heights == list(range(len(run.decided) + 1))


# Forks: a peer that once held a quorum alone can rewrite the log

ALONE = make_config(run={"total_rounds": 200})


def history(length: int, other_from: int = 1 << 30) -> list[DecidedBlock]:
    """Build the log of a single founder, forked from height `other_from` on."""
    world, decided = World.start(ALONE, {1: make_join()}), list[DecidedBlock]()
    while len(decided) < length:
        if len(decided) + 1 == other_from:
            world.wait(7)
            other_from = 0
        before = world.state
        if world.step():
            decided.append(certify_last(world, before))
        else:
            world.wait(1)
    return decided


@dataclass(frozen=True, eq=False)
class LogPeer:
    """Another peer with a log."""

    blocks: Sequence[DecidedBlock]
    peer: PeerId = OTHER
    entropy = Random(0)

    async def log(self, contact: LogPeer, first: Height, count: int) -> Sequence[DecidedBlock]:
        return contact.blocks[first - 1 : first - 1 + count]

    async def anchors(self, _contact: LogPeer, _first: Height, _count: int) -> Sequence[object]:
        return ()


def compare(folder: Path, *others: Sequence[DecidedBlock]) -> None:
    """Run the fork check with the true log against peers that have these logs."""
    log = BlockLog.create(folder / "log", make_head(ALONE, FOUNDER))
    for decided in TRUE:
        log.append(decided)
    contacts: Any = [LogPeer(blocks) for blocks in others]
    asyncio.run(require_one_log(log, contacts[0], contacts))


FOUNDER = {1: make_join()}
TRUE = history(20)


@pytest.mark.slow
@pytest.mark.parametrize("length", [0, 3, 19, 20, 30])
def test_shorter_or_longer_log_is_not_a_fork(length: int, tmp_path: Path) -> None:
    compare(tmp_path, history(length))


@pytest.mark.slow
@pytest.mark.parametrize(("height", "length"), [(1, 30), (7, 30), (20, 20), (7, 12)])
def test_two_certified_logs_are_a_fork(height: int, length: int, tmp_path: Path) -> None:
    with pytest.raises(ForkedLog, match=f"quorum decided both: block {height} is"):
        compare(tmp_path, TRUE, history(length, other_from=height), TRUE[:5])


def test_first_restarted_peer_checks_for_forks_once_others_appear(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forks, "_FORK_CHECK_DELAY_S", 0.0)
    log = BlockLog.create(tmp_path / "log", make_head(ALONE, FOUNDER))
    for decided in TRUE:
        log.append(decided)
    directory: Any = Directory([LogPeer(history(30, other_from=7))])
    with pytest.raises(ForkedLog):
        asyncio.run(compare_later(log, directory.contacts[0], directory))


@dataclass(frozen=True)
class Directory:
    """A directory of these peers."""

    contacts: Sequence[LogPeer]

    async def find_join_endpoints(self) -> Sequence[LogPeer]:
        return self.contacts

    def join_endpoints(self) -> dict[PeerId, LogPeer]:
        return {contact.peer: contact for contact in self.contacts}


@pytest.mark.slow
def test_uncertified_log_is_not_a_fork(tmp_path: Path) -> None:
    signatures = TRUE[0].certificate.signatures
    forged = [
        replace(decided, certificate=replace(decided.certificate, signatures=signatures))
        for decided in history(20, other_from=7)[6:]
    ]
    compare(tmp_path, [*TRUE[:6], *forged])


def follow(
    folder: Path, trusted: TrustedBlock | None, *logs: Sequence[DecidedBlock]
) -> Sequence[DecidedBlock]:
    """Sync a joining peer from peers with these logs, and return its blocks."""
    log = BlockLog.create(folder / "log", make_head(ALONE, FOUNDER))
    peers = [identity(10 + number).peer_id for number in range(len(logs))]
    contacts: Any = [LogPeer(blocks, peer) for blocks, peer in zip(logs, peers, strict=True)]
    client: Any = contacts[0] if contacts else None
    state = begin_log(log.head)
    asyncio.run(follow_one_log(state, log, client, contacts, trusted, lambda _: None))
    return log.blocks(Height(1), log.height)


def block_of(log: Sequence[DecidedBlock], height: int) -> TrustedBlock:
    return TrustedBlock(Height(height), compute_block_hash(log[height - 1].block))


FALSE = history(25, other_from=7)


@pytest.mark.slow
@pytest.mark.parametrize("logs", [(TRUE, FALSE), (FALSE, TRUE), (FALSE, FALSE, TRUE)])
def test_joining_peer_shown_a_fork_stops_and_names_both_blocks(
    logs: Sequence[Sequence[DecidedBlock]], tmp_path: Path
) -> None:
    with pytest.raises(ForkedLog) as caught:
        follow(tmp_path, None, *logs)
    for log in (TRUE, FALSE):
        assert block_of(log, 7).block_hash.hex() in caught.value.cause


def test_trusted_block_selects_the_log_to_follow(tmp_path: Path) -> None:
    trusted = parse_trusted_block(str(block_of(TRUE, 15)))
    assert follow(tmp_path, trusted, FALSE, FALSE, TRUE[:9], TRUE, FALSE) == TRUE


def test_missing_trusted_block_stops_sync_before_any_block_is_stored(tmp_path: Path) -> None:
    for number, logs in enumerate([(), (FALSE,), (TRUE[:9], FALSE)]):
        folder = tmp_path / str(number)
        folder.mkdir()
        with pytest.raises(ForkedLog, match=f"no reachable peer has block {15}:"):
            follow(folder, block_of(TRUE, 15), *logs)
        assert BlockLog.open(folder / "log").height == 0


def test_local_log_without_the_trusted_block_is_refused(tmp_path: Path) -> None:
    log = BlockLog.create(tmp_path / "log", make_head(ALONE, FOUNDER))
    for decided in FALSE:
        log.append(decided)
    require_trusted_block(log, block_of(TRUE, 6))
    with pytest.raises(ForkedLog, match="conflicts with the trusted block: it has block 7:"):
        require_trusted_block(log, block_of(TRUE, 7))


@pytest.mark.parametrize("text", ["", "7", "x:00", "-1:" + "00" * 32, "7:00", "7:" + "0g" * 32])
def test_malformed_trusted_block_is_refused(text: str) -> None:
    with pytest.raises(ConfigError, match="is not a block"):
        parse_trusted_block(text)
