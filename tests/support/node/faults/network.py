"""A network of real peer processes, with fault injection and waits on their events."""

from __future__ import annotations

import os
import signal
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TypeVar

from lab.localnet.network import LocalNetwork
from lab.localnet.outcome import find_differences
from lab.localnet.peer import Peer, end_all
from lab.localnet.plan import Plan, make_run_config
from lab.processes import children
from lab.wan.network import Wan
from typing_extensions import Self

from psyche_p2p.config import load_run_config
from psyche_p2p.events import Diverged, Event, MemberChanged, PeerFaulted, Restarted
from psyche_p2p.ids import PeerId
from tests.support.paths import ROOT

NANO = ROOT / "configs" / "nano.toml"
OPEN_NANO = NANO.read_text().replace("[members]", "[members]\nopen = true")
PEER = (str(Path(sys.executable).with_name("psyche-peer")),)
_FAULTY_PEER = (sys.executable, "-m", "tests.support.node.faults.faulty_peer")
TIMEOUT_S = 420.0
"""Guards against a hang only: on a crowded machine one wait can take three minutes."""
_SMALL_MODEL = (
    "model.num_layers=1",
    "model.hidden_size=64",
    "model.intermediate_size=256",
    "data.sequence_length=64",
)
"""A round takes a third of nano's CPU time."""
_FIXED_ROUND_SIZE = "rounds.max_stretch=1"
"""A busy machine delays transfers, which would otherwise make the rounds grow."""
_POLL_S, _MAX_POLL_S = 0.02, 1.0
_REST_FACTOR = 10
"""A wait sleeps this many times its own CPU time: some conditions read a whole block log."""
_TAIL_LINES = 12
EventT = TypeVar("EventT", bound=Event)


def write_open_nano(folder: Path) -> Path:
    """Write the nano configuration as an open run, which any peer can begin."""
    path = folder / "open-nano.toml"
    path.write_text(OPEN_NANO)
    return path


class Network:
    """The peers of one run, as a context manager that enters once all honest peers have trained."""

    def __init__(
        self,
        folder: Path,
        tiers: Sequence[int],
        changes: Sequence[str],
        programs: Mapping[int, Sequence[str]] | None = None,
        is_honest: Sequence[int] | None = None,
        data_dir: Path | None = None,
        words: Mapping[int, Sequence[str]] | None = None,
        wan: Wan | None = None,
        expected_ends: Iterable[int] = (),
        witnesses: int = 0,
    ) -> None:
        plan = Plan(
            tiers=tuple(tiers),
            witnesses=witnesses,
            seed=0,
            exit_after_s=None,
            kill_every_s=None,
            give_up_after_s=TIMEOUT_S,
            data_dir=data_dir,
            program=PEER,
        )
        self._honest = range(len(tiers)) if is_honest is None else is_honest
        changes = (_FIXED_ROUND_SIZE, *_SMALL_MODEL, *changes)
        # more rounds than there will be time for
        endless = ["run.total_tokens=1000000000", "schedule.warmup_tokens=6144", *changes]
        config = make_run_config(load_run_config(NANO), plan, None, endless)
        self._local = LocalNetwork(plan, config, folder, wan, programs, words)
        self.peers: list[Peer] = []
        self._expected_ends = set(expected_ends)

    def __enter__(self) -> Self:
        self.peers = self._local.assemble()
        try:
            self.start_all()
            self.until("everyone trains", self._have_trained)
        except BaseException:
            self.__exit__(None, None, None)
            raise
        return self

    def __exit__(self, *_: object) -> None:
        end_all(self.peers, grace_s=0.0)
        for peer in self.peers:
            peer.close()

    # Watching

    def update(self) -> None:
        """Read new events; fail if a peer has exited unexpectedly."""
        for peer in self.peers:
            if peer.update() and peer.number not in self._expected_ends:
                words = peer.last_log_line()
                raise AssertionError(f"peer {peer.number} ended with {peer.exit_code}: {words}")

    def until(self, what: str, condition: Callable[[], bool], within_s: float = TIMEOUT_S) -> None:
        """Follow the events until a condition holds."""
        deadline_s, used_s = time.monotonic() + within_s, time.thread_time()
        self.update()
        while not condition():
            if time.monotonic() > deadline_s:
                raise AssertionError(f"not within {within_s:g} s: {what}\n{self.describe()}")
            rest_s = _REST_FACTOR * (time.thread_time() - used_s)
            time.sleep(min(max(_POLL_S, rest_s), _MAX_POLL_S))
            used_s = time.thread_time()
            self.update()

    def let_pass(self, seconds: float) -> None:
        """Follow the events for a while."""
        end_s = time.monotonic() + seconds
        self.until("the time has passed", lambda: time.monotonic() >= end_s)

    def rounds_pass(self, count: int = 3) -> None:
        """Wait until `count` more rounds have closed."""
        goal = self.last_round + count
        self.until(f"round {goal} is closed", lambda: self.last_round >= goal)

    @property
    def last_round(self) -> int:
        """The newest round that anyone knows to be closed."""
        self.update()
        return max(peer.tally.last_round or -1 for peer in self.peers)

    def until_back(self, *peers: Peer) -> None:
        """Wait until contributions of these peers to rounds from now on have been accepted."""
        first = self.last_round + 2  # what was open when we began to wait proves nothing
        wanted = {peer.tally.peer for peer in peers}

        def condition() -> bool:
            seen: set[PeerId] = set()
            for peer in peers:
                accepted = peer.tally.accepted
                seen.update(*(accepted[index] for index in accepted if index >= first))
            return seen >= wanted

        self.until(f"peers {_numbers(peers)} are back", condition)

    def until_well(self, *, besides: Iterable[Peer] = ()) -> None:
        """Wait until all peers contribute, and assert that none but `besides` ever diverged."""
        self.until_back(*self.peers)
        self.require_equal_roots(besides=besides)

    def noted(self, peer: Peer, kind: type[EventT]) -> list[EventT]:
        """Return a peer's infrequent events of one type."""
        return [event for event in peer.tally.noted if isinstance(event, kind)]

    def has_restarted(self, peer: Peer, what: str) -> bool:
        """Return whether a peer reported a restart of this component."""
        return any(event.what == what for event in self.noted(peer, Restarted))

    def until_accused(self, by: Iterable[Peer], of: Peer, of_what: str) -> None:
        """Wait until each of these peers has reported `of` with a matching reason."""
        for peer in by:
            self.until(
                f"peer {peer.number} accuses peer {of.number}: {of_what}",
                partial(self._has_accused, peer, of, of_what),
            )

    def until_changed(self, by: Iterable[Peer], of: Peer, what: str) -> None:
        """Wait until each of these peers has seen this change in the membership of `of`."""
        for peer in by:
            self.until(
                f"peer {of.number} is {what}, says peer {peer.number}",
                partial(self._has_changed, peer, of, what),
            )

    def _has_accused(self, by: Peer, of: Peer, of_what: str) -> bool:
        return any(of_what in reason for reason in self.accusations(by, of))

    def _has_changed(self, by: Peer, of: Peer, what: str) -> bool:
        return what in self.changes(by, of)

    def accusations(self, by: Peer, of: Peer) -> list[str]:
        """List the faults that one peer has reported of another."""
        return [
            event.reason
            for event in by.tally.noted
            if isinstance(event, PeerFaulted) and event.peer == of.tally.peer
        ]

    def changes(self, by: Peer, of: Peer) -> list[str]:
        """List the changes to one peer's membership that another has seen."""
        return [
            event.what
            for event in by.tally.noted
            if isinstance(event, MemberChanged) and event.peer == of.tally.peer
        ]

    def require_equal_roots(self, *, besides: Iterable[Peer] = ()) -> None:
        """Assert that all peers had the log's parameter roots after every round."""
        left_out = list(besides)
        honest = [peer.tally for peer in self.peers if peer not in left_out]
        self.until("the log has a root", lambda: any(tally.agreed_roots for tally in honest))
        assert not find_differences(honest), self.describe()
        for peer in self.peers:
            if peer not in left_out:
                assert peer.tally.roots, f"peer {peer.number} applied nothing"
                assert not self.noted(peer, Diverged), self.describe()

    def describe(self) -> str:
        """Return each peer's status and log tail, for a failure message."""
        lines = []
        for peer in self.peers:
            standing = f"{peer.tally.phase}, round {peer.tally.last_round}"
            lines += [f"--- peer {peer.number} ({peer.tally.peer}): {standing}"]
            if peer.log_path.exists():
                lines += peer.log_path.read_text(errors="replace").splitlines()[-_TAIL_LINES:]
        return "\n".join(lines)

    def _have_trained(self) -> bool:
        honest = [self.peers[number].tally for number in self._honest]
        seen = set[PeerId]().union(*honest[0].accepted.values())
        return all(tally.accepted and tally.peer in seen for tally in honest)

    # Disturbing

    def kill(self, *peers: Peer) -> None:
        """Send SIGKILL to the peers' node processes only."""
        for peer in peers:
            os.kill(peer.pid, signal.SIGKILL)
        self.until_ended(*peers)

    def until_ended(self, *peers: Peer) -> None:
        """Wait for the end of processes that are meant to end."""
        self._expected_ends.update(peer.number for peer in peers)
        for peer in peers:
            self.until(f"peer {peer.number} has ended", partial(_has_ended, peer))
            peer.kills += 1

    def start_again(self, peer: Peer) -> None:
        """Restart a peer with the same command and home."""
        self._expected_ends.discard(peer.number)
        self._local.start(peer)

    def join(self, tier: int) -> Peer:
        """Start a new peer."""
        peer = self._local.add(tier)
        self._local.start(peer)
        return peer

    def kill_all(self) -> None:
        """Kill every process of every peer at once."""
        for peer in self.peers:
            if peer.is_up:
                os.kill(peer.pid, signal.SIGKILL)
        for peer in self.peers:
            peer.kill()
            peer.kills += 1

    def start_all(self) -> None:
        """Start the first peer, then the others with its address."""
        first, *others = self.peers
        self._local.start(first)
        self.until("the first peer listens", lambda: bool(first.tally.addresses))
        for peer in others:
            self._local.start(peer)

    def start_all_but_first(self) -> None:
        """Restart all peers but the first, whose address they still bootstrap from."""
        _, *others = self.peers
        for peer in others:
            self.start_again(peer)
        self.until("they are in the run", lambda: all(peer.tally.phase for peer in others))

    def order(self, peer: Peer, what: str) -> None:
        """Trigger a fault that the peer was started with (faulty_peer.py)."""
        (peer.home / what).touch()


@contextmanager
def suspended(*pids: int) -> Iterator[None]:
    """Suspend these processes with SIGSTOP for the duration of the block."""
    try:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def processes_of(peer: Peer) -> list[int]:
    """Return the pids of a peer and its children."""
    return [peer.pid, *children(peer.pid).values()]


def _has_ended(peer: Peer) -> bool:
    return not peer.is_up


def _numbers(peers: Iterable[Peer]) -> str:
    return ", ".join(str(peer.number) for peer in peers)


def faulty_peer(faults: str = "") -> tuple[str, ...]:
    """Return the command of a Byzantine peer with these extra faults (faulty_peer.py)."""
    return (*_FAULTY_PEER, faults)
