"""The interface between consensus and the replicated state machine, like Tendermint's ABCI."""

from dataclasses import dataclass
from functools import cached_property
from typing import Protocol

from psyche_p2p.common.ids import BlockHash, Height, PeerId, View
from psyche_p2p.consensus.timeouts import compute_time_scale
from psyche_p2p.coordinator.state.faults import max_faulty
from psyche_p2p.wire import Block


@dataclass(frozen=True)
class Committee:
    """The voters of a height, in proposer-independent order, and their quorum."""

    members: tuple[PeerId, ...]
    quorum: int
    drawn_from: int = 0
    """The number of the run's voters, all of which receive the committee's messages."""

    @property
    def audience(self) -> int:
        """The number of voters that hear this committee; a small one in a large run is slow too."""
        return max(len(self.members), self.drawn_from)

    @cached_property
    def time_scale(self) -> float:
        """The factor on this committee's timeouts."""
        return compute_time_scale(self.audience)

    @cached_property
    def voters(self) -> frozenset[PeerId]:
        return frozenset(self.members)

    @cached_property
    def weak_quorum(self) -> int:
        """f + 1: the fewest members that are sure to include an honest one."""
        return max_faulty(len(self.members)) + 1

    @cached_property
    def recovery_quorum(self) -> int:
        """The number of height reports that a peer needs to vote again after losing its WAL.

        Any set of this many other members shares more than f members with any quorum, not counting
        the asking peer. So it includes an honest voter of every decided block.
        """
        return len(self.members) - self.quorum + self.weak_quorum

    def is_relay(self, peer: PeerId, turn: int, period: int) -> bool:
        """Return True if this peer relays the others' votes of a proof in this turn.

        Each does so once in `period` turns. If all of 32 did, a turn would cause 1,000 broadcasts.
        """
        period = min(period, len(self.members))
        if period == 1:
            return True
        return peer in self.voters and self.members.index(peer) % period == turn % period


class Application(Protocol):
    """The replicated state at the head of the log, and the validation of its next block.

    Every method but `build_block` and `find_untimely` depends only on the decided blocks, so all
    honest peers at the same height get the same result.
    """

    @property
    def height(self) -> Height:
        """The height to be decided next."""

    @property
    def head(self) -> BlockHash:
        """The hash of the last decided block."""

    def committee(self) -> Committee:
        """Return the committee that votes on the next block."""

    def proposer(self, view: View) -> PeerId:
        """Return the proposer of a view at this height."""

    def is_member(self, peer: PeerId) -> bool:
        """Return True if this peer may be on the committee of an upcoming height."""

    def build_block(self, view: View, now_ms: int) -> Block | None:
        """Build this peer's block for a view; None if there is nothing to decide."""

    def find_fault(self, block: Block) -> str | None:
        """Return why the block is invalid, or None if it is valid."""

    def find_untimely(self, block: Block, now_ms: int) -> str | None:
        """Return why the block's time is implausible by this peer's clock, or None."""

    def apply_block(self, block: Block) -> None:
        """Move the head past a decided block."""
