"""One peer of a local network: its process, and the totals of its events.

The process runs in its own process group and dies with the supervisor.
"""

import os
import re
import shutil
import signal
import subprocess
import time
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from psyche_p2p.common.errors import ExitCode, ResourceError
from psyche_p2p.common.events import (
    Applied,
    Event,
    Finished,
    PhaseEntered,
    Recorded,
    RootAgreed,
    RoundClosed,
    Started,
    Traffic,
    Trained,
)
from psyche_p2p.common.ids import PeerId
from psyche_p2p.net.libp2p.launch import with_parent_death_signal
from psyche_p2p.observe.event_log import EventTail
from psyche_p2p.observe.run_history import PeerHistory
from psyche_p2p.observe.verification import Verification

HURRIED_LEAVE_S = 5.0
"""The time that peers get to leave after a failure, or when the user interrupts."""
LEAVE_S = 60.0
"""A hang guard for a planned end: a peer that leaves evaluates and writes its model first."""
_POLL_S = 0.02
_ERROR_LINE = re.compile(r"\d\d:\d\d:\d\d ERROR |error: |Traceback \(most recent call last\)")
_INTERRUPTED = 130
_TRAIN = "TRAIN"


@dataclass(slots=True)
class Tally:
    """A peer's history, and the record of every round that checks need and a history forgets."""

    peer: PeerId
    tier: int
    role: Literal["trainer", "witness"]
    addresses: tuple[str, ...] = ()
    """The current process's addresses; empty until it listens."""
    history: PeerHistory = field(default_factory=PeerHistory)
    phase: str = ""
    has_trained: bool = False
    """True once it has seen the TRAIN phase."""
    is_in_step: bool = False
    """True once the current process has seen a new round close."""
    accepted: dict[int, tuple[PeerId, ...]] = field(default_factory=dict)
    """The accepted trainers of each closed round."""
    closed_ms: dict[int, int] = field(default_factory=dict)
    """The time at which it first reported each round closed."""
    trained_ms: dict[int, int] = field(default_factory=dict)
    """The time at which its update of each round was ready."""
    applied_ms: dict[int, int] = field(default_factory=dict)
    """The time at which it had applied each number of rounds."""
    last_round: int | None = None
    param_round: int | None = None
    losses: dict[int, float] = field(default_factory=dict)
    batch_tokens: dict[int, int] = field(default_factory=dict)
    """The size of its batch in each round that it trained."""
    tokens_per_s: float = 0.0
    training_s: float = 0.0
    train_phase_ms: int = 0
    roots: dict[int, tuple[str, ...]] = field(default_factory=dict)
    contradicted: set[int] = field(default_factory=set)
    """Rounds whose parameter roots differed before and after a restart."""
    agreed_roots: dict[int, tuple[str, ...]] = field(default_factory=dict)
    finished_at: int | None = None
    noted: list[Event] = field(default_factory=list)
    """Rare events for the summary: membership changes, faults, restarts and so on."""
    _counted_until_ms: int | None = None
    """During TRAIN, the time up to which `train_phase_ms` is accumulated."""

    @property
    def verification(self) -> Verification:
        return self.history.run_history.verification

    @property
    def undone_rounds(self) -> set[int]:
        """The rounds whose updates a rollback has discarded."""
        run = self.verification.count_run()
        rollbacks = () if run is None else run.rollbacks
        return {number for each in rollbacks for number in range(each.to_round, each.round)}

    @property
    def rollback_rounds(self) -> set[int]:
        """The rounds that the rollbacks themselves took. They have no updates."""
        run = self.verification.count_run()
        return set() if run is None else {each.round for each in run.rollbacks}

    @property
    def accepted_tokens(self) -> int:
        """The tokens of its updates that the run accepted, and has not undone."""
        kept = self.batch_tokens.keys() - self.undone_rounds
        accepted = (number for number in kept if self.peer in self.accepted.get(number, ()))
        return sum(self.batch_tokens[number] for number in accepted)

    @property
    def training_share(self) -> float | None:
        """The fraction of the TRAIN phase spent training; None before that phase."""
        return self.training_s * 1000 / self.train_phase_ms if self.train_phase_ms else None

    def on_launch(self) -> None:
        """Reset per-process state for a new process."""
        self.addresses, self.is_in_step, self.phase = (), False, ""
        self._counted_until_ms = None
        self.history.on_restart()

    def on_event(self, recorded: Recorded) -> None:
        """Add an event."""
        self.history.on_event(recorded)
        self._count_train_phase(recorded.time_ms)
        match recorded.event:
            case Started(addresses=addresses):
                self.addresses = addresses
            case PhaseEntered(phase=phase):
                self._on_phase(phase.upper(), recorded.time_ms)
            case RoundClosed(round=number, trainers=trainers):
                self.closed_ms.setdefault(number, recorded.time_ms)
                self._on_round_closed(number, trainers)
            case Trained() as trained:
                self.trained_ms[trained.round] = recorded.time_ms
                self._on_trained(trained)
            case Applied(param_round=number, roots=roots):
                self.applied_ms[number] = recorded.time_ms
                self._on_applied(number, roots)
            case RootAgreed(param_round=number, roots=roots):
                self.agreed_roots[number] = roots
            case Finished(param_round=number):
                self.finished_at = number
            case other if not isinstance(other, Traffic):
                self.noted.append(other)

    def _on_phase(self, phase: str, time_ms: int) -> None:
        self.phase = phase
        self.has_trained = self.has_trained or phase == _TRAIN
        self._counted_until_ms = time_ms if phase == _TRAIN else None

    def _on_round_closed(self, number: int, trainers: tuple[PeerId, ...]) -> None:
        self.accepted[number] = trainers
        if self.last_round is None or number > self.last_round:  # not a replay of the block log
            self.last_round, self.is_in_step = number, True

    def _on_applied(self, number: int, roots: tuple[str, ...]) -> None:
        if self.roots.get(number, roots) != roots:
            self.contradicted.add(number)
        self.roots[number], self.param_round = roots, number

    def _on_trained(self, event: Trained) -> None:
        self.losses[event.round], self.batch_tokens[event.round] = event.loss, event.tokens
        self.training_s += event.seconds
        self.tokens_per_s = event.tokens / event.seconds if event.seconds > 0 else 0.0

    def _count_train_phase(self, time_ms: int) -> None:
        if self._counted_until_ms is not None:
            self.train_phase_ms += max(0, time_ms - self._counted_until_ms)
            self._counted_until_ms = max(self._counted_until_ms, time_ms)


class Peer:
    """A peer's home directory, log, events and process."""

    def __init__(self, number: int, tally: Tally, home: Path, *, is_cheater: bool = False) -> None:
        self.number = number
        self.tally = tally
        self.home = home
        self.is_cheater = is_cheater
        self.log_path = home.with_name(f"{home.name}.log")
        self.events_path = home / "events.jsonl"
        self.exit_code: int | None = None
        """The exit code of the last process that was not killed by the supervisor."""
        self.is_up = False
        self.kills = 0
        self.is_stranded = False
        """True if it was killed so late that the others had left before it caught up."""
        self._tail = EventTail(self.events_path)
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def name(self) -> str:
        return f"peer {self.number}"

    @property
    def pid(self) -> int:
        """The pid of its newest process."""
        assert self._process is not None, "never started"
        return self._process.pid

    def start(self, command: Sequence[str]) -> None:
        """Start the process; its output is added to the log."""
        program = shutil.which(command[0])
        if program is None:
            raise ResourceError(f"there is no program {command[0]!r}", "remove .venv, try again")
        with self.log_path.open("ab") as log:
            self._process = subprocess.Popen(
                with_parent_death_signal([program, *command[1:]]),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self.is_up = True
        self.tally.on_launch()

    def update(self) -> bool:
        """Read new events and poll the process; return True once, when it has exited."""
        has_ended = self.is_up and self._process is not None and self._process.poll() is not None
        self._read_events()  # after the poll, so that the final events are read
        if has_ended and self._process is not None:
            self.exit_code = self._process.returncode
            self._kill_group()
        return has_ended

    def interrupt(self) -> None:
        """Send SIGINT, as Ctrl-C would."""
        if self.is_up and self._process is not None:
            self._process.send_signal(signal.SIGINT)

    def kill(self) -> None:
        """Kill the process and its whole group."""
        if self.is_up and self._process is not None:
            self._process.kill()
            self._process.wait()
            self._kill_group()
            self._read_events()  # before a new process appends its own

    def close(self) -> None:
        self._tail.close()

    def error_lines(self) -> list[str]:
        """Return the error lines of its log, without a stranded peer's failure to connect."""
        lines = find_error_lines(self.log_path)
        return lines[:-1] if self.is_stranded and self.exit_code == ExitCode.NETWORK else lines

    def has_logged(self, text: str) -> bool:
        return any(text in line for line in _read_lines(self.log_path))

    def last_log_line(self) -> str:
        """Return the last non-empty line of its log."""
        kept = deque((line for line in _read_lines(self.log_path) if line), maxlen=1)
        return kept[0] if kept else "its log is empty"

    def _read_events(self) -> None:
        for recorded in self._tail.read():
            self.tally.on_event(recorded)

    def _kill_group(self) -> None:
        """Kill any children that the process left behind."""
        assert self._process is not None
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self.is_up = False


def find_error_lines(log: Path) -> list[str]:
    """Return a log's error lines, ignoring lines that merely contain the word."""
    return [line for line in _read_lines(log) if _ERROR_LINE.match(line)]


def _read_lines(path: Path) -> list[str]:
    try:
        with path.open(errors="replace") as file:
            return [line.strip() for line in file]
    except FileNotFoundError:
        return []


def _interrupt_all(peers: Sequence[Peer], grace_s: float, good_codes: Sequence[int]) -> list[str]:
    """Interrupt the peers that are up, wait up to `grace_s` for them, and name the bad exits."""
    for peer in peers:
        peer.interrupt()
    deadline_s = time.monotonic() + grace_s
    problems = []
    while any(peer.is_up for peer in peers) and time.monotonic() < deadline_s:
        time.sleep(_POLL_S)
        for peer in peers:
            if peer.update() and peer.exit_code not in good_codes:
                cause = f"exit code {peer.exit_code}: {peer.last_log_line()}"
                problems.append(f"peer {peer.number} left with {cause}")
    return problems


def end_all(peers: Sequence[Peer], grace_s: float = HURRIED_LEAVE_S) -> list[str]:
    """Interrupt all peers, twice if need be, kill those left, and return the problems."""
    leaving = [peer for peer in peers if peer.is_up]
    problems: list[str] = []
    try:
        problems += _interrupt_all(leaving, grace_s, (0, _INTERRUPTED))
        # The second Ctrl-C skips the evaluation of an early stop, and that peer exits with 0. One
        # that it cuts short in anything else has failed to leave in time.
        problems += _interrupt_all(leaving, grace_s, (0,))
    finally:
        for peer in leaving:
            if peer.is_up:
                problems.append(f"peer {peer.number} did not leave within {grace_s:g} s of Ctrl-C")
            peer.kill()
    return problems
