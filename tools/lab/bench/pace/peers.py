"""Two real peers: a founder, and a friend who starts once the run is under way."""

from __future__ import annotations

import re
import shlex
import shutil
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from lab.bench.network import follow
from lab.bench.pace.rounds import PeerRecord, Timing, list_bits, measure_whole_rate, time_rounds
from lab.bench.pace.trace import read_trace
from lab.bench.pace.workloads import LINKS, MICRO_BATCH, Machine, Workload
from lab.localnet.peer import Peer, Tally
from lab.localnet.plan import PSYCHE_PEER
from lab.processes import Usage, measure_usage
from lab.wan.cable import limit_rate
from psyche_p2p.common import events
from psyche_p2p.common.child import module_command
from psyche_p2p.common.errors import LocalError
from psyche_p2p.common.ids import PeerId
from psyche_p2p.observe.event_log import read_events

Launcher = Callable[[Path, str | None, Sequence[str]], Sequence[object]]
"""Returns a peer's command for its trace, the invite code (None on the founder) and its options."""
_INVITATION = re.compile(r"join (psyche:\S+)\s")
_SETTLING_ROUNDS = 2
"""The rounds in flight, which still feel the link, the size or the members from before."""
_PATIENCE = 4
"""Rounds that keep changing their size are measured after so many times the steady rounds."""
_LONGEST_JOIN_S = 300.0


@dataclass(frozen=True, slots=True)
class Steady:
    """Two peers' rounds on one link."""

    timing: Timing
    usage: Usage
    """Of a mean peer in a mean round."""
    bits: tuple[float, ...]
    """Of the measured rounds, in ascending order: several if the run has not settled."""
    rounds: int
    """All that the run has had, since the founder began alone."""
    whole_samples_per_s: float
    """Of those rounds, and so with the friend's joining."""


def launch_run(workload: Workload, run: Path, base: Path) -> Launcher:
    """Return the launcher of `psyche-peer start` on a copy of a run, and of `join`."""

    def launch(trace: Path, code: str | None, options: Sequence[str]) -> Sequence[object]:
        trainer = (*module_command("lab.bench.pace.trainer"), workload.name, str(trace))
        paced = ("--trainer-command", shlex.join(trainer), "--micro-batch", MICRO_BATCH, "--yes")
        if code is not None:
            return (*PSYCHE_PEER, "join", code, "--base", base, *paced, *options)
        copy = trace.with_name("run")
        shutil.copytree(run, copy)
        return (*PSYCHE_PEER, "start", copy, *paced, *options)

    return launch


class Pair:
    """The two peers of one run. They measure one link after another, without a restart."""

    def __init__(self, machines: Sequence[Machine], launch: Launcher, folder: Path) -> None:
        self._machines = machines
        self._launch = launch
        self._peers = [
            Peer(number, Tally(PeerId(""), 0, "trainer"), folder / name)
            for number, name in enumerate(("founder", "friend"))
        ]
        self._founder = self._peers[0].tally

    def assemble(self, link: str) -> float:
        """Start both, and return the seconds from the friend's command to its first update."""
        founder, friend = self._peers
        self._set_link(link)
        self._start(founder, None)
        follow([founder], lambda: bool(self._founder.accepted))
        invitation = _INVITATION.search(founder.log_path.read_text())
        if invitation is None:
            raise LocalError("the founder has shown no invite code", f"see {founder.log_path}")
        began_s = time.monotonic()
        self._start(friend, invitation[1])

        def has_joined() -> bool:
            if time.monotonic() > began_s + _LONGEST_JOIN_S:
                raise LocalError("the friend does not get to train", f"see {friend.log_path}")
            return any(len(trainers) == 2 for trainers in self._founder.accepted.values())

        follow(self._peers, has_joined)
        return time.monotonic() - began_s

    def measure(self, link: str, count: int) -> Steady:
        """Change to a link, and measure `count` rounds in which the run keeps their size."""
        self._set_link(link)
        began = self._get_round()
        usages: dict[int, Usage] = {}
        pauses: list[int] = []

        def is_done() -> bool:
            now = self._get_round()
            if self._founder.phase != "TRAIN":  # an epoch ends early to give the friend its vote
                pauses.append(now)
            if now not in usages:
                usages[now] = measure_usage([peer.pid for peer in self._peers])
            resizes = (each.round for each in self._list_sizes())
            since = max([began, *pauses, *resizes]) + _SETTLING_ROUNDS
            return now >= min(since + count, began + _PATIENCE * count)

        follow(self._peers, is_done)
        last = max(usages)
        first = max(index for index in usages if index <= last - count)
        records = [_read_record(peer) for peer in self._peers]
        measured = range(last - count, last)
        return Steady(
            timing=time_rounds(records, measured),
            usage=usages[last].average_since(usages[first], len(self._peers) * (last - first)),
            bits=list_bits(self._list_sizes(), measured),
            rounds=last,
            whole_samples_per_s=measure_whole_rate(records, last),
        )

    def count_audits(self) -> int:
        noted = (event for peer in self._peers for event in peer.tally.noted)
        return sum(isinstance(event, events.Audited) for event in noted)

    def list_problems(self) -> Iterator[str]:
        """Yield whatever must not happen between honest peers."""
        ours, theirs = (peer.tally.roots for peer in self._peers)
        common = ours.keys() & theirs.keys()
        if not common or any(ours[index] != theirs[index] for index in common):
            yield "the peers' roots differ"
        for peer in self._peers:
            for event in peer.tally.noted:
                match event:
                    case events.Audited(verdict="fail" | "differ"):
                        yield f"the audit of round {event.round} found a difference"
                    case events.MemberChanged(what="dropped" | "ejected"):
                        yield f"a peer was {event.what}: {event.reason}"

    def kill(self) -> None:
        """Kill both, which is seconds faster than their leaving in order."""
        for peer in self._peers:
            peer.kill()
            peer.close()

    def _start(self, peer: Peer, code: str | None) -> None:
        machine = self._machines[peer.number]
        options = ("--home", str(peer.home), "--listen", machine.plug.address)
        words = self._launch(_find_trace(peer), code, (*options, "--no-lan", "--no-upnp"))
        peer.start(machine.command(words))

    def _set_link(self, link: str) -> None:
        limit_rate([machine.plug for machine in self._machines], LINKS[link])

    def _get_round(self) -> int:
        return max(self._founder.accepted)

    def _list_sizes(self) -> list[events.RoundResized]:
        return [each for each in self._founder.noted if isinstance(each, events.RoundResized)]


@contextmanager
def open_pair(machines: Sequence[Machine], launch: Launcher, folder: Path) -> Iterator[Pair]:
    """Yield a pair whose homes and logs replace whatever is in `folder`."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    pair = Pair(machines, launch, folder)
    try:
        yield pair
    finally:
        pair.kill()


def _find_trace(peer: Peer) -> Path:
    return peer.home.with_suffix(".trace")


def _read_record(peer: Peer) -> PeerRecord:
    recorded = read_events(peer.events_path)
    started = next(line.event for line in recorded if isinstance(line.event, events.Started))
    return PeerRecord(started.peer, recorded, read_trace(_find_trace(peer)))
