"""Three peers' benchmarkers in memory, with stand-ins for the processes that score."""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from psyche_p2p.clock import SystemClock
from psyche_p2p.config.schema import BenchmarksConfig
from psyche_p2p.events import Benchmarked, CheckpointWritten, Event, PeerFaulted, Recorded, RunFound
from psyche_p2p.member.history import RoundHistory
from psyche_p2p.member.inputs import MessageReceived
from psyche_p2p.node.benchmarks import benchmarker
from psyche_p2p.node.tasks import TaskTree
from psyche_p2p.observe.metrics import render_metrics
from psyche_p2p.observe.run_history import PeerHistory
from psyche_p2p.observe.summary import summarize
from psyche_p2p.observe.tracking import find_values
from psyche_p2p.wire import Envelope
from tests.support.coordinator.world import identity, make_config
from tests.support.node.living import options_of
from tests.unit.node.test_scoreboard import agreed_state

WORKER = """
import json, sys
kind = json.loads(sys.argv[1])["device"]
if kind == "dead": sys.exit(1)
print(json.dumps("cannot load piqa" if kind == "offline" else {"piqa": ["ab", 640]}), flush=True)
for line in sys.stdin:
    print(2**32 - 1 if kind == "cheater" else 255, flush=True)
"""
CONFIG = make_config().model_copy(update={"benchmarks": BenchmarksConfig(tasks=("piqa",))})


class Peer:
    """A benchmarker whose device names the behaviour of its worker; none takes no part."""

    def __init__(self, index: int, device: str, folder: Path, everyone: list[Peer]) -> None:
        self.id, self.folder, self.history = identity(index).peer_id, folder, PeerHistory()
        self.events: list[Event] = []
        self._everyone, state = everyone, agreed_state(3)
        options = replace(options_of(folder), tier=0, benchmark_device=device)  # type: ignore[arg-type]
        model = SimpleNamespace(footprint=SimpleNamespace(tasks=bool(device)), trainer=None)
        services: Any = SimpleNamespace(
            local=SimpleNamespace(peer_id=self.id, identity=identity(index), clock=SystemClock()),
            run=SimpleNamespace(config=CONFIG, options=options, model=model),
            served=SimpleNamespace(history=self.history.run_history),
            outbox=self,
        )
        member: Any = SimpleNamespace(state=state, history=RoundHistory(), is_finished=True)
        self.benchmarker = benchmarker.Benchmarker(services, member, self.emit)

    def emit(self, event: Event) -> None:
        self.events.append(event)
        self.history.on_event(Recorded(0, event))

    def send(self, envelope: Envelope) -> None:
        for peer in self._everyone:
            if peer is not self:
                peer.benchmarker.on_input(MessageReceived(envelope))


@pytest.fixture(autouse=True)
def _stand_in(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(benchmarker, "WORKER", (sys.executable, "-I", "-S", "-c", WORKER))
    monkeypatch.setattr(benchmarker, "TICK_S", 0.01)
    monkeypatch.setattr(benchmarker, "_DRAIN_TICKS", 10**6)


async def score(folder: Path, devices: Sequence[str]) -> list[Peer]:
    """Publish one checkpoint on each peer, and wait as at the end of a run."""
    peers: list[Peer] = []
    for index, device in enumerate(devices, 1):
        (place := folder / str(index) / "round").mkdir(parents=True)
        peers.append(Peer(index, device, place, peers))
    async with TaskTree() as tree:
        for peer in peers:
            peer.benchmarker.start(tree)
            written = CheckpointWritten(agreed_state(3).param_round, str(peer.folder))
            peer.benchmarker.on_checkpoint(written)
        drained, done = (peer.benchmarker.drain() for peer in peers), asyncio.Event()
        asyncio.gather(*drained).add_done_callback(lambda _: done.set())
        await tree.wait(done)
    assert not any(peer.folder.with_name(".benchmark").exists() for peer in peers)
    return peers


async def test_score_reaches_metrics_tracker_and_model_card_and_the_cheater_is_named(
    tmp_path: Path,
) -> None:
    cheater, *honest = await score(tmp_path, ["cheater", "cpu", "cpu"])
    expected = Benchmarked(agreed_state(3).param_round, 0, "piqa", 160, 640, 640)
    for peer in honest:
        assert [event.peer for event in peer.events if isinstance(event, PeerFaulted)] == [
            cheater.id
        ]
        summary = summarize([peer.history], 0)
        assert summary.scores == [expected]
        assert "| 25.0% |" in (peer.folder / "README.md").read_text()
    assert find_values(peer.history, expected) == {"piqa/tier0": 0.25}
    peer.emit(RunFound("ab", "name", 1))
    metrics = render_metrics(summarize([peer.history], 0))
    assert 'psyche_benchmark_accuracy{task="piqa",tier="0"} 0.25' in metrics


@pytest.mark.parametrize(
    ("device", "cause"), [("", None), ("offline", "cannot load"), ("dead", "process ended")]
)
async def test_peer_that_cannot_score_says_so_once_and_still_learns_the_score(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, device: str, cause: str | None
) -> None:
    peers = await score(tmp_path, [device, "cpu", "cpu"])
    for peer in peers:
        assert peer.events == [Benchmarked(agreed_state(3).param_round, 0, "piqa", 160, 640, 640)]
    ours = (record for record in caplog.records if record.name == benchmarker.__name__)
    warnings = [vars(line)["fields"]["cause"] for line in ours if line.levelno >= logging.WARNING]
    assert [cause in warning for warning in warnings] == [True] * bool(cause)


async def test_run_without_a_scorer_ends(tmp_path: Path) -> None:
    assert not any(peer.events for peer in await score(tmp_path, ["", "", "dead"]))
