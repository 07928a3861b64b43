"""Events of a healthy run, for tests of the dashboard and trackers."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from psyche_p2p.common.events import (
    Event,
    MembersListed,
    PhaseEntered,
    Received,
    Recorded,
    RoundClosed,
    RunFound,
    Started,
    Traffic,
    Trained,
    encode_event,
)
from psyche_p2p.common.ids import PeerId

ME, OTHER, THIRD = (PeerId(f"12D3KooW{name}") for name in ("OwnPeer1", "SecondP2", "ThirdPe3"))
ALONE = MembersListed((ME,), ("anna",), (0,), ("cuda",), (900,), (8,), (9,))
"""The two others have left."""
ROUND_MS = 1000
BATCH, LENGTH = 4, 128
ROUND_TOKENS = 3 * BATCH * LENGTH


def resume(peer: PeerId = ME) -> list[Event]:
    """Return a peer's events before the first round."""
    trainers = (ME, OTHER, THIRD)
    return [
        RunFound("ab" * 32, "a-run", 100 * ROUND_TOKENS),
        Started(peer, 0, "trainer", ()),
        PhaseEntered("TRAIN", 1, 2),
        MembersListed(
            trainers,
            ("anna", "", "<b>"),
            (0, 1, 1),
            ("cuda", "cpu", "mps"),
            (900, 60, 40),
            (8, 3, 1),
            (7, 5, 3),
        ),
    ]


def round_events(number: int) -> list[Event]:
    """A round of three trainers, whose losses fall."""
    start, loss = number * 3 * BATCH, 5 - number / 100
    tokens = BATCH * LENGTH
    trained = Trained(number, start, start + BATCH, loss, tokens, 0.5)
    others = [
        Received(number, peer, start + place * BATCH, start + (place + 1) * BATCH, loss, tokens)
        for place, peer in enumerate((OTHER, THIRD), 1)
    ]
    closed = RoundClosed(
        number, number + 3, 3, 3, (ME, OTHER, THIRD), (), (number + 1) * ROUND_TOKENS
    )
    return [trained, *others, closed, Traffic(1000 * (number + 1), 2000 * (number + 1))]


def run_events(rounds: int) -> Iterator[Recorded]:
    """A whole run, a round a second."""
    yield from (Recorded(0, event) for event in resume())
    for number in range(rounds):
        for event in round_events(number):
            yield Recorded((number + 1) * ROUND_MS, event)


def to_lines(recorded: Iterable[Recorded]) -> bytes:
    """Encode events as in an event log."""
    return b"".join(encode_event(entry.time_ms, entry.event) for entry in recorded)
