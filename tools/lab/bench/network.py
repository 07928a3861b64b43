"""Local networks for benchmarks, with stand-in trainers or real ones."""

from __future__ import annotations

import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from lab.localnet.network import LocalNetwork, Supervisor
from lab.localnet.outcome import Outcome
from lab.localnet.peer import Peer, end_all
from lab.localnet.plan import PSYCHE_PEER, Plan, make_run_config
from lab.processes import Sample, sample
from lab.trainer.options import TrainerOptions
from psyche_p2p.common.errors import LocalError
from psyche_p2p.common.events import Recorded
from psyche_p2p.config import RunConfig, load_run_config
from psyche_p2p.observe.event_log import read_events

_SAMPLE_EVERY_S = 1.0
_GIVE_UP_AFTER_S = 120.0
ENDLESS = ("run.total_tokens=1000000000000", "rounds.epoch_s=86400")
"""Config overrides for a run that the benchmark stops itself."""
_TICK_S = 0.1
_TIERS = 3
_STALL_S = 180.0


@dataclass(frozen=True, slots=True)
class Scenario:
    """A network of peers with stand-in trainers."""

    path: Path
    """Path of the run configuration."""
    peers: int
    rounds: int
    step_s: float
    program: tuple[str, ...] = PSYCHE_PEER

    def plan(self) -> Plan:
        return Plan(
            tiers=tuple(number % _TIERS for number in range(self.peers)),
            give_up_after_s=_GIVE_UP_AFTER_S,
            program=self.program,
        )

    def config(self) -> RunConfig:
        changes: tuple[str, ...] = (
            'optimizer.name="adamw"',  # one step a round, while the last one is exchanged
            "optimizer.bits=2",
            "rounds.equal_batches=true",  # stand-ins take as long for any batch
            f"rounds.global_batch_size={2 * self.peers}",
            "committee.audit_fraction=0.0",  # and cannot re-execute training
            *ENDLESS,
            "rounds.cooldown_s=1",
            "members.waiting_for_members_extra_s=2",
        )
        base = load_run_config(self.path)
        if base.data.files:  # peers require a pin, and stand-ins read no data
            changes += (f'data.manifest="{bytes(32).hex()}"',)
        return make_run_config(base, self.plan(), None, changes)


@dataclass(frozen=True, slots=True)
class NetworkRun:
    """The outcome, events and process samples of a finished network."""

    outcome: Outcome
    events: tuple[list[Recorded], ...]
    samples: tuple[list[Sample], ...]


class Sampler:
    """A `Display` that shows nothing and periodically samples every peer's processes."""

    def __init__(self) -> None:
        self.samples: dict[int, list[Sample]] = {}
        self._next_s = 0.0

    def show(self, peers: Sequence[Peer], seconds: float) -> None:
        if seconds < self._next_s:
            return
        self._next_s = seconds + _SAMPLE_EVERY_S
        for peer in peers:
            usage = sample(peer.pid) if peer.is_up else None
            if usage is not None:
                self.samples.setdefault(peer.number, []).append(usage)

    def print_line(self, line: str) -> None:
        print(line, file=sys.stderr)

    def close(self) -> None:
        """Do nothing: the sampler holds no resources."""


@contextmanager
def bench_folder(keep: Path | None) -> Iterator[Path]:
    """Yield the directory for homes and logs: `keep`, or a temporary one."""
    folder = keep or Path(tempfile.mkdtemp(prefix="psyche-bench-"))
    folder.mkdir(parents=True, exist_ok=True)
    try:
        yield folder
    finally:
        if keep is None:
            shutil.rmtree(folder, ignore_errors=True)


class _RoundLimit(Supervisor):
    """A supervisor that stops after some rounds; grown ones would spend a budget too soon."""

    def __init__(self, network: LocalNetwork, sampler: Sampler, rounds: int) -> None:
        super().__init__(network, sampler)
        self._rounds = rounds

    def _is_over(self) -> bool:
        applied = (peer.tally.param_round or 0 for peer in self._network.peers)
        return super()._is_over() or min(applied) >= self._rounds


def run_network(scenario: Scenario, folder: Path, name: str) -> NetworkRun:
    """Run a scenario to its end and collect the peers' events.

    Homes and logs go into the subdirectory `name` of `folder`.
    """
    work = folder / name
    work.mkdir()
    words = TrainerOptions(step_s=scenario.step_s, stand_in=True).peer_arguments()
    peer_arguments = dict.fromkeys(range(scenario.peers), words)
    sampler = Sampler()
    network = LocalNetwork(scenario.plan(), scenario.config(), work, None, arguments=peer_arguments)
    network.assemble()
    outcome = _RoundLimit(network, sampler, scenario.rounds).run(1)
    for problem in outcome.problems:
        print(f"FAILED {problem}", file=sys.stderr)
    events = tuple(read_events(peer.events_path) for peer in network.peers)
    samples = tuple(sampler.samples.get(number, []) for number in range(scenario.peers))
    return NetworkRun(outcome, events, samples)


@contextmanager
def training(network: LocalNetwork, rounds: int, stall_s: float = _STALL_S) -> Iterator[list[Peer]]:
    """Assemble and start a network, and yield its peers once round `rounds` has closed."""
    peers = network.assemble()
    try:
        network.start(peers[0])
        follow(peers[:1], lambda: bool(peers[0].tally.addresses))
        for peer in peers[1:]:
            network.start(peer)
        follow(peers, lambda: last_round(peers) >= rounds, stall_s)
        yield peers
    finally:
        end_all(peers, grace_s=0.0)
        for peer in peers:
            peer.close()


def follow(peers: Sequence[Peer], condition: Callable[[], bool], stall_s: float = _STALL_S) -> None:
    """Poll until `condition()` holds. Raises LocalError if a peer exits or rounds stall."""
    newest, moved_s = last_round(peers), time.monotonic()
    while not condition():
        time.sleep(_TICK_S)
        for peer in peers:
            if peer.update():
                raise LocalError(
                    f"peer {peer.number} ended: {peer.last_log_line()}", "try it again"
                )
        if last_round(peers) > newest:
            newest, moved_s = last_round(peers), time.monotonic()
        if time.monotonic() - moved_s > stall_s:
            raise LocalError(f"no round was closed for {stall_s:g} s", "try it again")


def last_round(peers: Sequence[Peer]) -> int:
    """Return the latest round that any peer saw closed, or -1."""
    return max(-1 if peer.tally.last_round is None else peer.tally.last_round for peer in peers)
