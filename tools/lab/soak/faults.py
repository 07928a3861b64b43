"""Random fault injection that stays within the fault bound of consensus."""

import os
import random
import signal
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum

from lab.localnet.network import LocalNetwork
from lab.localnet.peer import Peer
from lab.processes import children
from lab.soak.attacks import AttackRotation

_AWAY_S = (2.0, 12.0)
"""Range of seconds for which a peer is suspended, or stays away after withdrawing."""
_DEAD_S = (0.0, 5.0)
_MAX_JOINERS = 1
_SPARED = 1  # not the first, which everyone else has the address of
_GONE = (ProcessLookupError, FileNotFoundError)  # a process may end before our signal reaches it


class Kind(Enum):
    """A kind of fault. The values appear in reports."""

    KILL_NODE = "node killed"
    KILL_TRAINER = "trainer killed"
    KILL_DAEMON = "daemon killed"
    STOP = "stopped"
    WITHDRAW = "withdrew"
    JOIN = "joined"


_WEIGHTS = {
    Kind.KILL_NODE: 4,
    Kind.KILL_TRAINER: 2,
    Kind.KILL_DAEMON: 2,
    Kind.STOP: 2,
    Kind.WITHDRAW: 2,
    Kind.JOIN: 2,
}


@dataclass(slots=True)
class Fault:
    """A fault injected into one peer, and the peer's recovery from it."""

    kind: Kind
    peer: Peer
    began_s: float
    over_s: float
    """Time at which the peer is due to be resumed or restarted."""
    pids: tuple[int, ...] = ()
    """The suspended processes."""
    freed_s: float | None = None
    """Time at which the peer was resumed or restarted; None before."""
    round: int = 0
    """The latest closed round at `freed_s`."""
    back_s: float | None = None

    def look(self, now_s: float) -> None:
        """Mark the peer as recovered once an update trained after the fault is accepted."""
        tally = self.peer.tally
        first = self.round + 2  # what was open then may have been trained before
        if self.freed_s is not None and self.back_s is None:
            newer = (trainers for number, trainers in tally.accepted.items() if number >= first)
            if any(tally.peer in trainers for trainers in newer):
                self.back_s = now_s

    @property
    def is_away(self) -> bool:
        """True if the peer appears to neither vote nor attest.

        A joining peer is never away, because no quorum relied on it.
        """
        if self.kind is Kind.JOIN or self.back_s is not None:
            return False
        known = self.peer.tally.last_round
        return self.freed_s is None or known is None or known < self.round + 2

    @property
    def recovery_s(self) -> float | None:
        """Seconds from the end of the fault to recovery."""
        if self.back_s is None or self.freed_s is None:
            return None
        return self.back_s - self.freed_s

    def stop(self) -> None:
        """Suspend the peer and its child processes with SIGSTOP."""
        with suppress(*_GONE):
            pid = self.peer.pid
            self.pids = (pid, *children(pid).values())
            for each in self.pids:
                os.kill(each, signal.SIGSTOP)

    def wake(self) -> None:
        """Resume the suspended processes."""
        for each in self.pids:
            with suppress(*_GONE):
                os.kill(each, signal.SIGCONT)
        self.pids = ()

    def kill_part(self, name: str) -> None:
        """Kill the peer's trainer or daemon, which the peer then restarts."""
        with suppress(*_GONE):
            child = children(self.peer.pid).get(name)
            if child is not None:
                os.kill(child, signal.SIGKILL)


class FaultInjector:
    """A scheduler that injects random faults and ends them when they are due.

    One peer's node is spared (its trainer and daemon are not), so that its memory can be watched
    over the whole run. A joined peer leaves for good when the next one is due.
    """

    def __init__(
        self,
        network: LocalNetwork,
        every_s: float,
        most_peers: int,
        rotation: AttackRotation | None,
    ) -> None:
        self._network = network
        self._random = random.Random(network.plan.seed)
        self._every_s = every_s
        self._founders = network.plan.peers
        self._most_peers = most_peers
        self._rotation = rotation
        self._next_s: float | None = None
        self.leaving: set[int] = set()
        """Numbers of the peers that were asked to exit."""
        self.faults: list[Fault] = []
        self.postponed = 0
        """Number of due faults that were skipped for lack of an eligible peer."""

    @property
    def spared(self) -> Peer:
        """The peer whose node is never killed."""
        return self._network.peers[min(_SPARED, self._founders - 1)]

    @property
    def open(self) -> list[Fault]:
        """The faults whose peer has not recovered."""
        return [fault for fault in self.faults if fault.back_s is None]

    @property
    def has_room(self) -> bool:
        """True if consensus tolerates one more absent peer."""
        away = sum(fault.is_away for fault in self.open)
        if self._rotation is not None and self._rotation.is_as_if_away:
            away += 1
        return away < most_away(self._founders)

    def turn(self, now_s: float, is_calm: bool) -> Fault | None:
        """End the faults that are over, and inject and return a new one if it is due."""
        for fault in self.open:
            if fault.freed_s is None and now_s >= fault.over_s:
                self._free(fault, now_s)
            fault.look(now_s)
        if self._next_s is None:
            self._next_s = now_s + self._every_s
        if is_calm or now_s < self._next_s:
            return None
        self._next_s = now_s + self._every_s
        if not self.has_room:
            self.postponed += 1
            return None
        return self._begin_one(now_s)

    def wake_all(self) -> None:
        """Resume all suspended peers, so that they can shut down."""
        for fault in self.faults:
            fault.wake()

    def _begin_one(self, now_s: float) -> Fault | None:
        kind = self._random.choices(list(_WEIGHTS), list(_WEIGHTS.values()))[0]
        if kind is Kind.JOIN:
            return self._join(now_s) if len(self._network.peers) < self._most_peers else None
        able = [peer for peer in self._well() if kind not in self._forbidden(peer)]
        if not able:
            self.postponed += 1
            return None
        fault = Fault(kind, self._random.choice(able), now_s, now_s)
        self._inject(fault)
        self.faults.append(fault)
        return fault

    def _well(self) -> Sequence[Peer]:
        unwell = {fault.peer.number for fault in self.open}
        return [
            peer
            for peer in self._network.peers
            if peer.is_up and peer.tally.is_in_step and peer.number not in unwell
        ]

    def _forbidden(self, peer: Peer) -> set[Kind]:
        """Return the faults that `peer` is exempt from; an attacker's recovery is unobservable."""
        if self._rotation is not None and peer.number == self._rotation.number:
            return set(Kind)
        return {Kind.KILL_NODE, Kind.WITHDRAW} if peer is self.spared else set()

    def _inject(self, fault: Fault) -> None:
        peer = fault.peer
        match fault.kind:
            case Kind.KILL_NODE:
                fault.over_s += self._random.uniform(*_DEAD_S)
                peer.kill()
                peer.kills += 1
            case Kind.KILL_TRAINER:
                fault.kill_part("trainer")
            case Kind.KILL_DAEMON:
                fault.kill_part("daemon")
            case Kind.STOP:
                fault.over_s += self._random.uniform(*_AWAY_S)
                fault.stop()
            case Kind.WITHDRAW:
                fault.over_s += self._random.uniform(*_AWAY_S)
                self._ask_to_leave(peer)
            case Kind.JOIN:
                self._network.start(peer)

    def _join(self, now_s: float) -> Fault | None:
        """Add a new peer, and ask the previously added one to leave."""
        joiners = [peer for peer in self._network.peers[self._founders :] if peer.is_up]
        if len(joiners) >= _MAX_JOINERS:
            if joiners[0] not in self._well():
                self.postponed += 1
                return None
            self._ask_to_leave(joiners[0])
        tier = self._random.choice(self._network.peers).tally.tier
        fault = Fault(Kind.JOIN, self._network.add(tier), now_s, now_s)
        self._inject(fault)
        self.faults.append(fault)
        return fault

    def _ask_to_leave(self, peer: Peer) -> None:
        self.leaving.add(peer.number)
        peer.interrupt()

    def _free(self, fault: Fault, now_s: float) -> None:
        peer = fault.peer
        if fault.kind is Kind.STOP:
            fault.wake()
        elif fault.kind is Kind.WITHDRAW and peer.is_up:
            return  # it is still leaving
        elif not peer.is_up:
            self.leaving.discard(peer.number)
            self._network.start(peer)
        fault.freed_s = now_s
        fault.round = max(other.tally.last_round or 0 for other in self._network.peers)


def most_away(peers: int) -> int:
    """Return how many peers may be absent at once: f = (n - 1) // 3, at least one."""
    return max(1, (peers - 1) // 3)


def sum_up(faults: Sequence[Fault]) -> dict[str, tuple[int, list[float]]]:
    """Return the count and the recovery times of each kind of fault."""
    summary: dict[str, tuple[int, list[float]]] = {}
    for kind in Kind:
        of_kind = [fault for fault in faults if fault.kind is kind]
        seconds = [fault.recovery_s for fault in of_kind if fault.recovery_s is not None]
        summary[kind.value] = (len(of_kind), seconds)
    return summary
