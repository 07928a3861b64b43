"""The soak test's Byzantine peer: its rotation of attacks, and round times under each."""

import time
from collections.abc import Container, Sequence
from statistics import median
from typing import Any

from lab.attacks.catalogue import ON_REAL_PEERS, Attack, set_attack
from lab.localnet.network import LocalNetwork
from lab.soak.waits import Wait

_LEFT_OUT = {
    Attack.EQUIVOCATING_TRAINER,  # it would get the attacker ejected
    Attack.BAD_TEACHER,  # the soak has no teachers
    Attack.FALSE_TARGETS,
    Attack.FALSE_ACCUSER,  # nor audits
    Attack.FALSE_PASS,
    Attack.FALSE_SPEED,
    Attack.FALSE_HEARTBEATS,
    Attack.OTHER_NEURONS,  # nor helpers
    Attack.HUGE_SCALES,  # to the protocol, these are like BEYOND_BOUND
    Attack.WRONG_BITS,
    Attack.WRONG_LENGTH,
    Attack.GRADIENT_ASCENT,  # to the protocol, this is like CONSTANT_PUSH
    Attack.ZEROS,  # and these are like NEGATED
    Attack.SCRAMBLED,
    Attack.LONG_SUM,  # one reducer gains no more by it than by FALSE_SUM
}
ROTATION = tuple(attack for attack in ON_REAL_PEERS if attack not in _LEFT_OUT)
_TURN_S = 60.0
"""Long enough for an epoch to end and another to begin."""
_AS_IF_AWAY = (Attack.SILENT_ONCE_WARM, Attack.FALSE_SIZE)
"""Attacks under which no block can use the peer's attestations."""


class AttackRotation:
    """A schedule that takes the last founder through the `ROTATION` within `seconds`."""

    def __init__(self, network: LocalNetwork, seconds: float) -> None:
        self.number = network.plan.peers - 1
        self._network = network
        self._turn_s = min(_TURN_S, seconds / len(ROTATION))
        self._next_s = 0.0
        self.turns: list[tuple[int, Attack]] = []
        """Each attack so far, with its start in wall-clock milliseconds."""

    @property
    def is_as_if_away(self) -> bool:
        """True if the current attack makes the peer count as absent."""
        return bool(self.turns) and self.turns[-1][1] in _AS_IF_AWAY

    def turn(self, now_s: float, *, has_room: bool) -> Attack | None:
        """Start and return the next attack, if it is due and within the fault bound."""
        attack = ROTATION[len(self.turns) % len(ROTATION)]
        can_bear = has_room or self.is_as_if_away or attack not in _AS_IF_AWAY
        if now_s < self._next_s or not can_bear:
            return None
        self._next_s = now_s + self._turn_s
        self._switch_to(attack)
        return attack

    def stop(self) -> None:
        """Make the peer honest."""
        self._switch_to(Attack.NONE)

    def _switch_to(self, attack: Attack) -> None:
        set_attack(self._network.peers[self.number].home, attack)
        self.turns.append((time.time_ns() // 1_000_000, attack))

    def sum_up(self, waits: Sequence[Wait], disputed: Container[int]) -> dict[str, dict[str, Any]]:
        """Return round durations and root disagreements, by the attack at each round's start."""
        under: dict[Attack | None, list[Wait]] = {}
        for wait in waits:
            under.setdefault(self._attack_at(wait.began_ms), []).append(wait)
        return {
            attack.value: _describe(under[attack], disputed)
            for attack in ROTATION
            if attack in under
        }

    def _attack_at(self, time_ms: int) -> Attack | None:
        return next(
            (attack for began_ms, attack in reversed(self.turns) if began_ms <= time_ms), None
        )


def _describe(waits: Sequence[Wait], disputed: Container[int]) -> dict[str, Any]:
    seconds = [wait.seconds for wait in waits]
    return {
        "rounds": len(waits),
        "median_s": round(median(seconds), 2),
        "longest_s": round(max(seconds), 1),
        "disagreements": sum(wait.round in disputed for wait in waits),
    }
