"""One peer lies, in one way after the other, and what the rounds were like meanwhile."""

from __future__ import annotations

import sys
import time
from collections.abc import Container, Sequence
from statistics import median
from typing import Any

from lab.attacks.behaviour import Lie, order_lie
from psyche_p2p.localnet.network import LocalNetwork
from psyche_p2p.localnet.outcome import Wait

LIAR = (sys.executable, "-m", "lab.attacks.byzantine_peer")
_TURN_S = 60.0
"""Long enough for an epoch to end and another to begin."""
_AS_IF_AWAY = (Lie.SILENT, Lie.FALSE_SIZE)
"""Blocks cannot use the word of a witness that says nothing, or names what no block can carry."""


class Liar:
    """The last of the founders, and which lie it is time for: in `seconds` each has its turn."""

    def __init__(self, network: LocalNetwork, seconds: float) -> None:
        self.number = network.plan.peers - 1
        self._network = network
        self._turn_s = min(_TURN_S, seconds / len(Lie))
        self._next_s = 0.0
        self.turns: list[tuple[int, Lie]] = []
        """When each began, in wall-clock milliseconds."""

    @property
    def is_as_if_away(self) -> bool:
        """Whether the network has to do without it, as without a peer that is down."""
        return bool(self.turns) and self.turns[-1][1] in _AS_IF_AWAY

    def turn(self, now_s: float, *, has_room: bool) -> Lie | None:
        """Have it tell the next lie if that is due, and can be borne; which, if so."""
        lie = list(Lie)[len(self.turns) % len(Lie)]
        can_bear = has_room or self.is_as_if_away or lie not in _AS_IF_AWAY
        if now_s < self._next_s or not can_bear:
            return None
        self._next_s = now_s + self._turn_s
        self._tell(lie)
        return lie

    def stop(self) -> None:
        """Have it tell the truth."""
        self._tell(Lie.NONE)

    def _tell(self, lie: Lie) -> None:
        order_lie(self._network.peers[self.number].home, lie)
        self.turns.append((time.time_ns() // 1_000_000, lie))

    def sum_up(self, waits: Sequence[Wait], disputed: Container[int]) -> dict[str, dict[str, Any]]:
        """By lie: how long the rounds took that began under it, and in how many roots differed."""
        under: dict[Lie | None, list[Wait]] = {}
        for one in waits:
            under.setdefault(self._lie_at(one.began_ms), []).append(one)
        return {lie.value: _describe(under[lie], disputed) for lie in Lie if lie in under}

    def _lie_at(self, time_ms: int) -> Lie | None:
        return next((lie for began_ms, lie in reversed(self.turns) if began_ms <= time_ms), None)


def _describe(waits: Sequence[Wait], disputed: Container[int]) -> dict[str, Any]:
    seconds = [one.seconds for one in waits]
    return {
        "rounds": len(waits),
        "median_s": round(median(seconds), 2),
        "longest_s": round(max(seconds), 1),
        "disagreements": sum(one.round in disputed for one in waits),
    }
