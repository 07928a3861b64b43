"""Faults injected at random, never more at once than agreement has to bear."""

from __future__ import annotations

import os
import random
import signal
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum

from lab.soak.lies import Liar
from psyche_p2p.localnet.network import LocalNetwork
from psyche_p2p.localnet.peer import Peer
from psyche_p2p.localnet.processes import children

_AWAY_S = (2.0, 12.0)
"""How long a peer is stopped, or stays away after it withdrew."""
_DEAD_S = (0.0, 5.0)
_MOST_NEWCOMERS = 1
_SPARED = 1  # not the first, which everyone else has the address of
_GONE = (ProcessLookupError, FileNotFoundError)  # a process may end before our signal reaches it


class Kind(Enum):
    """Everything that happens to a peer; the values are for people."""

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
    """One thing that was done to one peer, and whether it is back."""

    kind: Kind
    peer: Peer
    began_s: float
    over_s: float
    """When the peer may come back: it is woken or started then."""
    pids: tuple[int, ...] = ()
    """What was stopped."""
    freed_s: float | None = None
    """When it was woken or started, if it has been."""
    round: int = 0
    """The newest round that anyone knew of then."""
    back_s: float | None = None

    def look(self, now_s: float) -> None:
        """See whether a contribution of the peer, trained since, has been accepted."""
        tally = self.peer.tally
        first = self.round + 2  # what was open then may have been trained before
        if self.freed_s is not None and self.back_s is None:
            newer = (who for number, who in tally.accepted.items() if number >= first)
            if any(tally.peer in who for who in newer):
                self.back_s = now_s

    @property
    def is_away(self) -> bool:
        """Whether the peer neither votes nor attests, as far as can be seen from outside.

        One that joins was not counted on before.
        """
        if self.kind is Kind.JOIN or self.back_s is not None:
            return False
        known = self.peer.tally.last_round
        return self.freed_s is None or known is None or known < self.round + 2

    @property
    def recovery_s(self) -> float | None:
        """From when it could come back to when it was."""
        if self.back_s is None or self.freed_s is None:
            return None
        return self.back_s - self.freed_s

    def stop(self) -> None:
        """The peer and everything it started stand still."""
        with suppress(*_GONE):
            pid = self.peer.pid
            self.pids = (pid, *children(pid).values())
            for each in self.pids:
                os.kill(each, signal.SIGSTOP)

    def wake(self) -> None:
        """What stood still goes on."""
        for each in self.pids:
            with suppress(*_GONE):
                os.kill(each, signal.SIGCONT)
        self.pids = ()

    def kill_part(self, name: str) -> None:
        """The peer's trainer or daemon dies; the peer starts another."""
        with suppress(*_GONE):
            child = children(self.peer.pid).get(name)
            if child is not None:
                os.kill(child, signal.SIGKILL)


class FaultInjector:
    """Draws who is hurt, how, and brings back whoever was away long enough.

    One peer's node is spared (its trainer and its daemon are not): it lives as long as the
    network, so that its memory can be watched. A newcomer that has come in leaves for good when
    the next one is due.
    """

    def __init__(
        self, network: LocalNetwork, every_s: float, most_peers: int, liar: Liar | None
    ) -> None:
        self._network = network
        self._random = random.Random(network.plan.seed)
        self._every_s = every_s
        self._founders = network.plan.peers
        self._most_peers = most_peers
        self._liar = liar
        self._next_s: float | None = None
        self.leaving: set[int] = set()
        """The numbers of those whose process was asked to end."""
        self.faults: list[Fault] = []
        self.postponed = 0
        """How often there was no one who could be hurt when it was time."""

    @property
    def spared(self) -> Peer:
        """Whose node is never hurt."""
        return self._network.peers[min(_SPARED, self._founders - 1)]

    @property
    def open(self) -> list[Fault]:
        """Those whose peer is not back."""
        return [fault for fault in self.faults if fault.back_s is None]

    @property
    def has_room(self) -> bool:
        """Whether agreement bears it if one more is away."""
        away = sum(fault.is_away for fault in self.open)
        if self._liar is not None and self._liar.is_as_if_away:
            away += 1
        return away < most_away(self._founders)

    def turn(self, now_s: float, is_calm: bool) -> Fault | None:
        """Bring back whom it is time for, and hurt someone if that is due; whom, if anyone."""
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
        """Nothing stands still any more, so that it can be asked to leave."""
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
        self._hurt(fault)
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
        """The liar is in trouble as it is: nobody could tell whether it is back."""
        if self._liar is not None and peer.number == self._liar.number:
            return set(Kind)
        return {Kind.KILL_NODE, Kind.WITHDRAW} if peer is self.spared else set()

    def _hurt(self, fault: Fault) -> None:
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
        """A newcomer that has never been here; the one before it goes."""
        newcomers = [peer for peer in self._network.peers[self._founders :] if peer.is_up]
        if len(newcomers) >= _MOST_NEWCOMERS:
            if newcomers[0] not in self._well():
                self.postponed += 1
                return None
            self._ask_to_leave(newcomers[0])
        tier = self._random.choice(self._network.peers).tally.tier
        fault = Fault(Kind.JOIN, self._network.add(tier), now_s, now_s)
        self._hurt(fault)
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
        fault.round = max(one.tally.last_round or 0 for one in self._network.peers)


def most_away(peers: int) -> int:
    """How many of so many peers may be missing at once: a third, at least one."""
    return max(1, (peers - 1) // 3)


def sum_up(faults: Sequence[Fault]) -> dict[str, tuple[int, list[float]]]:
    """By kind: how many there were, and the seconds until whoever came back was back."""
    found: dict[str, tuple[int, list[float]]] = {}
    for kind in Kind:
        of_kind = [fault for fault in faults if fault.kind is kind]
        seconds = [one.recovery_s for one in of_kind if one.recovery_s is not None]
        found[kind.value] = (len(of_kind), seconds)
    return found
