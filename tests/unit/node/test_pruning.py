"""Pruned block logs: restart, join, crashes, forks, and the commands that read a log."""

import asyncio
import json
import os
from collections.abc import Callable
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from psyche_p2p.cli.inspection.log import log as log_command
from psyche_p2p.cli.inspection.log import verify_log
from psyche_p2p.common.ids import EpochIndex, Height
from psyche_p2p.consensus.anchors import find_first_needed_round
from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.log_format import BrokenLog, encode_log_entry, encode_log_head
from psyche_p2p.coordinator.state.payouts import VestingHistory
from psyche_p2p.node.blocks import catch_up
from psyche_p2p.node.blocks.catch_up import LeftBehind, follow_one_log, replay_own, watch_anchors
from psyche_p2p.node.blocks.forks import ForkedLog
from psyche_p2p.node.log_sync import ReplayObserver
from psyche_p2p.node.options import TrustedBlock
from psyche_p2p.node.storage.block_log import BlockLog
from psyche_p2p.wire.commands import Release
from psyche_p2p.wire.messages import Anchor, Withdraw
from tests.support.coordinator.epochs import Epochs, Source, make_short_epochs, read_anchors
from tests.support.coordinator.recorded import certify_last
from tests.support.coordinator.world import identity

EPOCHS = 6


@cache
def play() -> Epochs:
    return Epochs(make_short_epochs()).play(EPOCHS)


@cache
def play_fork(from_epoch: int, until_epoch: int) -> Epochs:
    """Play the log that the same voters decide differently, from within an epoch on."""
    run = Epochs(make_short_epochs()).play(from_epoch)
    run.world.wait(0.25)
    return run.play(until_epoch)


def sync(log: BlockLog, *sources: Source, trusted: TrustedBlock | None = None) -> ReplayObserver:
    """Start a peer with this log among these sources, and return what it has observed."""
    replay, client, contacts = ReplayObserver(), Source, sources
    arguments: Any = (client, contacts, trusted, replay.on_state)
    asyncio.run(follow_one_log(replay_own(log, replay.on_state), log, *arguments))
    return replay


def restart(path: Path) -> State:
    return replay_own(BlockLog.open(path), lambda _: None)


def mark(state: State) -> TrustedBlock:
    return TrustedBlock(state.height, state.block_hash)


@pytest.mark.slow
def test_restart_replays_only_the_last_epochs(tmp_path: Path) -> None:
    run, states = play(), list[State]()
    run.write(tmp_path / "log").close()
    head = replay_own(BlockLog.open(tmp_path / "log"), states.append)
    assert head == run.states[-1]
    assert states[0] == run.start_of(EPOCHS - 1)
    assert states[0].closed_count < find_first_needed_round(head)


@pytest.mark.slow
def test_pruned_log_restarts_and_verifies(tmp_path: Path) -> None:
    run, path = play(), tmp_path / "log"
    log = run.write(path, kept_blocks=1)
    first = run.start_of(EPOCHS - 1).height + 1
    assert not log.blocks(Height(first - 1), 5)
    assert log.blocks(Height(first), 99) == run.decided[first - 1 :]
    assert restart(path) == verify_log(path)[1] == run.states[-1]
    shown = CliRunner().invoke(log_command, [str(path)]).output
    assert f"blocks 1 to {run.start_of(1).height} are pruned" in shown
    lines = CliRunner().invoke(log_command, ["--json", str(path)]).stdout.splitlines()
    assert json.loads(lines[0])["height"] == first


def test_pruning_keeps_the_newest_blocks(tmp_path: Path) -> None:
    log = play().write(tmp_path / "log", kept_blocks=20)
    assert len(log.blocks(Height(log.height - 19), 20)) == 20
    assert not log.blocks(Height(1), 1)


@pytest.mark.slow
def test_pruned_log_gives_the_same_payout_statements(tmp_path: Path) -> None:
    statements = []
    for kept in (0, 1):
        history = VestingHistory()
        _, state = verify_log(play().write(tmp_path / str(kept), kept).path, history.on_state)
        statements.append(history.make_statement(state, "100", EpochIndex(1), EpochIndex(3)))
    assert statements[0] == statements[1]


@pytest.mark.slow
@pytest.mark.parametrize("kept", [0, 1])
@pytest.mark.parametrize("place", [0, 3, EPOCHS - 1])
def test_verify_checks_every_anchor(kept: int, place: int, tmp_path: Path) -> None:
    log = play().write(tmp_path / "log", kept)
    anchor = read_anchors(log)[place]
    forged = replace(anchor, confirmations=())
    frames = (encode_log_entry(forged if entry == anchor else entry) for entry in log.entries())
    (tmp_path / "forged").write_bytes(encode_log_head(log.head) + b"".join(frames))
    with pytest.raises(BrokenLog, match=f"height {anchor.block.height}: its anchor is invalid"):
        verify_log(tmp_path / "forged")


@pytest.mark.slow
def test_torn_anchor_is_rebuilt(tmp_path: Path) -> None:
    run, path = play(), tmp_path / "log"
    log = run.write(path, height=run.start_of(2).height + 1)
    whole, size = path.read_bytes(), len(encode_log_entry(read_anchors(log)[-1]))
    holed = whole[:-900] + bytes(512) + whole[-388:]
    for torn in (whole[:-1], whole[:-size], whole[: 2 - size] + bytes(size - 2), holed):
        path.write_bytes(torn)
        assert restart(path) == run.states[log.height]
        assert path.read_bytes() == whole


class Killed(BaseException):
    """Stands for the death of the process."""


@pytest.mark.slow
@pytest.mark.parametrize("error", [Killed(), OSError(28, "No space left on device")])
@pytest.mark.parametrize("syncs", [0, 1])
def test_failure_while_pruning_loses_nothing(
    syncs: int, error: BaseException, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first sync precedes the rename, and the second follows it."""
    run, left = play(), iter(range(syncs))
    log = run.write(tmp_path / "log", height=len(run.decided) - 1)
    (tmp_path / ".log.leftover").write_bytes(b"of an earlier crash")

    def fsync(_descriptor: int) -> None:
        if next(left, None) is None:
            raise error

    monkeypatch.setattr(os, "fsync", fsync)
    if isinstance(error, Killed):
        with pytest.raises(Killed):
            log.prune(1)
        log = BlockLog.open(log.path)
    else:
        log.prune(1)
    assert bool(log.blocks(Height(1), 1)) == (syncs == 0)
    log.append(run.decided[-1])
    assert restart(log.path) == verify_log(log.path)[1] == run.states[-1]
    assert list(tmp_path.iterdir()) == [log.path]


@pytest.mark.slow
@pytest.mark.parametrize("height", [0, 5, 12])
@pytest.mark.parametrize("kept", [0, 1])
def test_new_or_returning_peer_skips_old_epochs(kept: int, height: int, tmp_path: Path) -> None:
    run = play()
    source, log = Source(run.write(tmp_path / "a", kept)), run.write(tmp_path / "b", height=height)
    history = sync(log, source).history
    assert restart(log.path) == verify_log(log.path)[1] == run.states[-1]
    assert min(source.sent_heights) == run.start_of(EPOCHS - 1).height + 1
    assert history.start_round == 0 < history.first_round < find_first_needed_round(run.states[-1])
    assert read_anchors(log) == read_anchors(source.stored)
    sync(third := run.write(tmp_path / "c", height=0), Source(log))
    assert third.height == log.height


@pytest.mark.slow
def test_join_that_was_cut_short_resumes(tmp_path: Path) -> None:
    run = play()
    source, log = Source(run.write(tmp_path / "a", 1)), run.write(tmp_path / "b", height=0)
    for anchor in read_anchors(source.stored)[:2]:
        log.append(anchor)
    sync(log := BlockLog.open(log.path), source)
    assert verify_log(log.path)[1] == run.states[-1]


TAMPERINGS: dict[str, Callable[[Anchor], Anchor]] = {
    "0 voters confirm it": lambda anchor: replace(anchor, confirmations=()),
    "no peer has block 1": lambda anchor: replace(anchor, start_height=Height(10**6)),
}


@pytest.mark.slow
@pytest.mark.parametrize("reason", TAMPERINGS)
def test_source_of_invalid_anchors_is_dropped(
    reason: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    run = play()
    stored, log = run.write(tmp_path / "a", 1), run.write(tmp_path / "b", height=0)
    attacker, stale = Source(stored, 1, TAMPERINGS[reason]), run.write(tmp_path / "c", 1, height=30)
    sync(log, attacker)
    assert (log.height, reason in str([vars(record) for record in caplog.records])) == (0, True)
    sync(log, attacker, Source(stale, 2), Source(stored))
    assert verify_log(log.path)[1] == run.states[-1]


@pytest.mark.slow
def test_epoch_that_loses_too_many_voters_keeps_its_blocks(tmp_path: Path) -> None:
    run = Epochs(make_short_epochs()).play(1)
    world, start = run.world, run.start_of(1)
    for peer in (identity(1).peer_id, identity(2).peer_id):
        withdraw = Withdraw(world.state.epoch, "", world.clock_ms)
        world.decide(Release(peer, withdraw, world.sign(peer, withdraw).signature))
        run.decided.append(certify_last(world, run.states[-1]))
        run.states.append(world.state)
    source = Source(run.play(EPOCHS).write(tmp_path / "a", 1))
    sync(log := run.write(tmp_path / "b", height=0), source)
    for stored in (source.stored, log):
        assert run.start_of(2).height not in stored.anchor_heights
        assert stored.blocks(Height(start.height + 1), 1)
        assert not stored.blocks(Height(run.start_of(3).height), 1)
        assert verify_log(stored.path)[1] == run.states[-1]


@pytest.mark.slow
@pytest.mark.parametrize("until_epoch", [2, EPOCHS, EPOCHS + 4])
@pytest.mark.parametrize("is_fooled", [False, True])
def test_fork_is_found_behind_pruned_blocks(
    is_fooled: bool, until_epoch: int, tmp_path: Path
) -> None:
    logs = [play().write(tmp_path / "a", 1), play_fork(1, until_epoch).write(tmp_path / "b", 1)]
    with pytest.raises(ForkedLog, match="a quorum decided both"):
        sync(logs[is_fooled], Source(logs[not is_fooled]))


@pytest.mark.slow
@pytest.mark.parametrize("height", [0, 4, 30, 50])
def test_peer_that_is_far_behind_is_no_fork(height: int, tmp_path: Path) -> None:
    sync(play().write(tmp_path / "a", 1), Source(play().write(tmp_path / "b", 1, height)))


@pytest.mark.slow
def test_old_invite_code_selects_the_log_after_pruning(tmp_path: Path) -> None:
    run, false = play(), Source(play_fork(1, EPOCHS + 4).write(tmp_path / "false", 1), 1)
    true, log = Source(run.write(tmp_path / "a", 1)), run.write(tmp_path / "b", height=0)
    sync(log, false, true, trusted=mark(run.start_of(2)))
    assert restart(log.path) == run.states[-1]
    sync(log, true, trusted=mark(run.states[0]))
    with pytest.raises(ForkedLog, match="conflicts with the trusted block"):
        sync(log, true, trusted=replace(mark(run.states[1]), height=Height(0)))
    with pytest.raises(ForkedLog, match="block 3 is pruned here"):
        sync(log, true, trusted=mark(run.states[3]))


@pytest.mark.slow
def test_trusted_block_within_an_epoch_is_not_skipped(tmp_path: Path) -> None:
    run = play()
    log, trusted = run.write(tmp_path / "b", height=0), mark(run.states[12])
    with pytest.raises(ForkedLog, match="no reachable peer has block 12"):
        sync(log, Source(run.write(tmp_path / "pruned", 1)), trusted=trusted)
    sync(log, Source(run.write(tmp_path / "a")), trusted=trusted)
    assert verify_log(log.path)[1] == run.states[-1]
    assert not log.blocks(Height(1), 1)


def test_stalled_member_learns_that_it_is_left_behind(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Anchors of a run that is only a little ahead must not restart it."""
    run = play()
    near, far = (run.write(tmp_path / str(h), 1, h) for h in (run.start_of(1).height + 1, None))
    sources = [Source(far), Source(near)]

    class Directory:
        def members(self) -> dict[int, Source]:
            return {}

        def join_endpoints(self) -> dict[int, Source]:
            return {0: sources.pop()}

    monkeypatch.setattr(catch_up, "_ANCHOR_WATCH_S", 0.0)
    arguments: Any = (Source, Directory())
    with pytest.raises(LeftBehind):
        asyncio.run(watch_anchors(run.write(tmp_path / "b", height=3), *arguments))
    assert not sources
