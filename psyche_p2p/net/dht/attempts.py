"""Dialing bootstrap addresses, and the clock check that comes with it."""

import math
from collections.abc import Sequence
from dataclasses import dataclass

from psyche_p2p.common.clock import Clock
from psyche_p2p.common.errors import ConfigError, PsycheError, ResourceError, Unavailable
from psyche_p2p.common.ids import PeerId, short_id
from psyche_p2p.net.ask import Answers, ask_peers
from psyche_p2p.net.dht.node import Dht
from psyche_p2p.net.dht.records import CLOCK_TOLERANCE_S
from psyche_p2p.net.libp2p.multiaddr import Multiaddr
from psyche_p2p.net.streams.paths import Paths

_STRAGGLER_S = 1.0
"""The seconds to wait for another peer's answer, once one peer has confirmed our clock.

The wait is short because an invite code may name peers that have left.
"""


@dataclass(frozen=True, slots=True)
class Attempt:
    """The result of dialing each bootstrap peer once; one success is enough."""

    reached: tuple[PeerId, ...] = ()
    failures: tuple[PsycheError, ...] = ()
    clock_offsets_s: tuple[float, ...] = ()
    """Each reached peer's clock minus ours, in seconds."""

    @property
    def clock_offset_s(self) -> float | None:
        """The offset of least magnitude, so that one Byzantine peer cannot fail the check.

        None if no peer was reached.
        """
        return min(self.clock_offsets_s, key=abs, default=None)


async def try_addresses(
    paths: Paths,
    dht: Dht,
    addresses: Sequence[Multiaddr],
    clock: Clock,
    timeout_s: float = 60.0,
) -> Attempt:
    """Dial all peers concurrently and ping the DHT node of each that answers."""
    by_peer: dict[PeerId, list[Multiaddr]] = {}
    for address in addresses:
        assert address.peer is not None, "checked where the operator's addresses are read"
        by_peer.setdefault(address.peer, []).append(address.without_peer)
    answers = await ask_peers(
        by_peer,
        lambda peer: _try_one(paths, dht, peer, by_peer[peer], clock),
        _find_patience_s,
        timeout_s=timeout_s,
    )
    return Attempt(
        reached=tuple(answers.results),
        failures=tuple(answers.errors.values()),
        clock_offsets_s=tuple(answers.results.values()),
    )


def _find_patience_s(answers: Answers[PeerId, float]) -> float:
    """Wait for all peers until one agrees with our clock: a liar may be the first to answer."""
    confirms_clock = any(abs(offset) <= CLOCK_TOLERANCE_S for offset in answers.results.values())
    return _STRAGGLER_S if confirms_clock else math.inf


async def _try_one(
    paths: Paths, dht: Dht, peer: PeerId, addresses: Sequence[Multiaddr], clock: Clock
) -> float:
    """Dial a peer, and return its clock minus ours."""
    await paths.host.dial(peer, addresses)
    await dht.set_client_mode(paths.own.is_hidden)
    asked_at_s = clock.time_ms() / 1000
    its_time_s = await dht.meet(peer)
    answered_at_s = clock.time_ms() / 1000
    # As in NTP, the peer is assumed to have read its clock halfway through the call.
    return its_time_s - (asked_at_s + answered_at_s) / 2


def bootstrap_error(failures: Sequence[PsycheError]) -> PsycheError:
    """Combine the failures of all bootstrap peers into one error."""
    first = failures[0]
    if len(failures) == 1 and first.remedy:
        return first
    kind = ConfigError if all(isinstance(f, ConfigError) for f in failures) else Unavailable
    cause = f"none of {len(failures)} bootstrap peers can be reached; the first: {first.cause}"
    return kind(
        first.cause if len(failures) == 1 else cause,
        first.remedy or "check the network, and ask a member of the run for its current address",
    )


def require_clock(attempt: Attempt) -> None:
    """Raise ResourceError if the local clock is too far from those of the reached peers."""
    offset_s = attempt.clock_offset_s
    if offset_s is not None and abs(offset_s) > CLOCK_TOLERANCE_S:
        direction = "behind" if offset_s > 0 else "ahead of"
        peers = ", ".join(short_id(peer) for peer in attempt.reached)
        raise ResourceError(
            f"this machine's clock is {abs(offset_s):.0f} s {direction} the swarm's ({peers})",
            "synchronize the clock, for example with: timedatectl set-ntp true",
        )
