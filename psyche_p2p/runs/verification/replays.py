"""How one trainer's work compares with its replays, and how `verify` words that."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from statistics import median

from psyche_p2p.common.ids import PeerId
from psyche_p2p.common.text import show_some
from psyche_p2p.observe.notices import UNEXPLAINED_CAUSES, advise_ban
from psyche_p2p.training.arithmetic import describe_arithmetic
from psyche_p2p.training.ipc.messages import Reexecuted
from psyche_p2p.wire import BlobHeader

_MAX_STATED = 3
"""The most arithmetics that are shown for a trainer, which may state another in every update."""


@dataclass(slots=True)
class Replays:
    """The replays of one trainer's work."""

    exact: int = 0
    """The number that were reproduced value for value."""
    inexact: list[float] = field(default_factory=list)
    """The distances of the others."""
    stated: list[str] = field(default_factory=list)
    """The hardware and settings that would reproduce those, if the trainer is to be believed."""
    unlike: list[str] = field(default_factory=list)
    """What differed between that and the replays."""
    unexplained_rounds: list[int] = field(default_factory=list)
    """The rounds that were not exact although nothing differed."""

    def add(self, result: Reexecuted, header: BlobHeader) -> None:
        if result.is_exact:
            self.exact += 1
            return
        self.inexact.append(result.distance)
        self.unlike = list(dict.fromkeys((*self.unlike, *(result.unlike or ()))))
        if result.is_unexplained:
            self.unexplained_rounds.append(result.round)
        elif result.unlike and header.arithmetic is not None:
            self.stated = list(
                dict.fromkeys((*self.stated, describe_arithmetic(header.arithmetic)))
            )

    def describe(self, peer: PeerId) -> Iterator[str]:
        """Yield the trainer's figures, and what would make its replays exact."""
        text = f"{peer}: {self.exact} of {self.exact + len(self.inexact)} exact"
        if self.inexact:
            text += f"; the others' distance has a median of {median(self.inexact):.2g}"
            text += f", and is at most {max(self.inexact):.2g}"
        yield text
        if self.unlike:
            yield f"  what differed: {', '.join(self.unlike)}"
        if self.stated:
            yield f"  it states: {show_some((f'[{each}]' for each in self.stated), _MAX_STATED)}"

    def describe_unexplained(self, peer: PeerId) -> str:
        return (
            f"{len(self.unexplained_rounds)} replays had the arithmetic that {peer} states, and "
            f"still gave other values. {UNEXPLAINED_CAUSES}. To ban it from a running run, the "
            f"owner runs: {advise_ban(peer, self.unexplained_rounds[0])}"
        )
