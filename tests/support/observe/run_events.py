"""Events of a healthy run, for tests of the dashboard and trackers."""

from collections.abc import Iterable, Iterator
from dataclasses import replace

from psyche_p2p.common.events import (
    Evaluated,
    Event,
    LogSummarized,
    MembersListed,
    Metrics,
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
ALONE = MembersListed((ME,), ("anna",), (0,), ("cuda",), (900,), (8,), (9,), (0,))
"""The two others have left."""
GENESIS = LogSummarized("5c" * 32, 0, 0, 0, ("e1" * 32,), 0, 0, (), (), (), (), ())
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
            (0, 0, 0),
        ),
    ]


def round_events(number: int, loss: float | None = None) -> list[Event]:
    """A round of three trainers, whose losses fall unless one is given."""
    start = number * 3 * BATCH
    loss = 5 - number / 100 if loss is None else loss
    tokens = BATCH * LENGTH
    trained = Trained(number, start, BATCH, loss, tokens, 0.5)
    others = [
        Received(number, peer, start + place * BATCH, BATCH, loss, tokens)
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


def grpo_events(rounds: int) -> Iterator[Recorded]:
    """A GRPO run of 12 prompts a round, whose reward rises from 0.1 by 0.02 a round."""
    found, *rest = resume()
    assert isinstance(found, RunFound)
    found = replace(found, objective="grpo", measure="reward", unit="prompts", unit_tokens=LENGTH)
    yield from (Recorded(0, event) for event in (found, *rest, Evaluated(0, 0, 0.875, samples=8)))
    own = {"reward/kind=mean": 0.062, "reward/kind=accuracy": 0.062, "completion_tokens": 2.0}
    for number in range(rounds):
        for event in (Metrics(number, own), *round_events(number, loss=0.9 - number / 50)):
            yield Recorded((number + 1) * ROUND_MS, event)
    yield Recorded(rounds * ROUND_MS, Evaluated(rounds, 0, 0.25, rounds * ROUND_TOKENS, samples=8))


def to_lines(recorded: Iterable[Recorded]) -> bytes:
    """Encode events as in an event log."""
    return b"".join(encode_event(entry.time_ms, entry.event) for entry in recorded)
