"""What a block log says about an update: whether it was accepted, and which peers attested it.

A CloseRound also lists updates that it does not accept, and names witnesses by their index in the
round's committee. So the answers come from a replay of the log, and not from its blocks alone.
"""

from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from enum import Enum
from pathlib import Path

from psyche_p2p.cli.activity import show_activity
from psyche_p2p.common.errors import PsycheError
from psyche_p2p.common.ids import BlobHash, Height, PeerId, RoundIndex
from psyche_p2p.common.log import get_logger
from psyche_p2p.coordinator import State, apply, decode_command, decode_state
from psyche_p2p.coordinator.log_format import begin_log
from psyche_p2p.coordinator.rewinds import is_rewinding
from psyche_p2p.coordinator.state.signed import trust
from psyche_p2p.coordinator.tally import list_held
from psyche_p2p.node.storage.block_log import BlockLog, copied_log
from psyche_p2p.wire import Block, DecidedBlock
from psyche_p2p.wire.commands import CloseRound
from psyche_p2p.wire.records import ClosedRound, RewindRound

_log = get_logger(__name__)


class UpdateStatus(Enum):
    """The fate of an update, as far as one peer's log tells."""

    ACCEPTED = "accepted"
    ROLLED_BACK = "rolled back"
    DUPLICATE = "duplicate"
    NOT_ACCEPTED = "not accepted"
    PENDING = "pending"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class LoggedCommitment:
    """A trainer's commitment to an update, in the block that closed its round."""

    height: Height
    trainer: PeerId
    attesters: tuple[PeerId, ...]
    """The witnesses that attest the update in that block. Later attestations are never logged."""
    committee_size: int


class UpdateHistory:
    """The commitments, closed rounds and rollbacks of one log."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.names: dict[PeerId, str] = {}
        self._commitments: dict[tuple[RoundIndex, BlobHash], LoggedCommitment] = {}
        self._rounds: dict[RoundIndex, ClosedRound] = {}
        self._rewinds: dict[RoundIndex, RewindRound] = {}
        self._closed_count = 0

    def replay(self, log: BlockLog) -> None:
        """Read a whole log. Its peer has verified the signatures before storing the blocks."""
        state = begin_log(log.head)
        self._note_state(state)
        for entry in log.entries():
            if isinstance(entry, DecidedBlock):
                before = state
                state = apply(before, entry.block, trust)
                self._note_commitments(before, entry.block)
            elif entry.block.height > state.height:  # an anchor in place of pruned blocks
                state = decode_state(entry.state, log.head.config)
            self._note_state(state)

    def find_commitment(self, index: RoundIndex, update: BlobHash) -> LoggedCommitment | None:
        """Return the commitment to an update of a round, if a stored block has one."""
        return self._commitments.get((index, update))

    def find_status(self, index: RoundIndex, update: BlobHash) -> tuple[UpdateStatus, str]:
        """Return the status of an update of a round, and its explanation."""
        if index >= self._closed_count:
            return UpdateStatus.PENDING, f"this log ends before round {index} closes"
        closed = self._rounds.get(index)
        if closed is None:
            return UpdateStatus.UNKNOWN, f"the blocks of round {index} are pruned from this log"
        if any(blob.blob_hash == update for blob in closed.accepted):
            return self._explain_accepted(closed)
        if any(blob.blob_hash == update for blob in closed.copies):
            return UpdateStatus.DUPLICATE, "an update with the same payload was accepted instead"
        return UpdateStatus.NOT_ACCEPTED, f"round {index} closed without it"

    def _explain_accepted(self, closed: ClosedRound) -> tuple[UpdateStatus, str]:
        accepted = f"round {closed.round} accepted it"
        for rewind in self._rewinds.values():
            if rewind.to_round <= closed.round < rewind.round:
                undone = f"rounds {rewind.to_round} to {rewind.round - 1}"
                return UpdateStatus.ROLLED_BACK, f"{accepted}, but a rollback undid {undone}"
        if closed.void_shards:
            void = f"{len(closed.void_shards)} of {closed.shard_count} shards"
            return (
                UpdateStatus.ACCEPTED,
                f"{accepted}, but {void} were not aggregated, so their weights were not updated",
            )
        return UpdateStatus.ACCEPTED, accepted

    def _note_state(self, state: State) -> None:
        # A state keeps only the latest rounds and rollbacks, so they are collected on the way.
        self._rounds.update((closed.round, closed) for closed in state.closed_rounds)
        if is_rewinding(state):  # the last rollback replaces one of the same cooldown
            self._rewinds.pop(RoundIndex(state.rewinds[-1].round - 1), None)
        self._rewinds.update((rewind.round, rewind) for rewind in state.rewinds)
        self._closed_count = state.closed_count
        self.names.update((account.peer, account.name) for account in state.accounts)

    def _note_commitments(self, before: State, block: Block) -> None:
        for command in map(decode_command, block.commands):
            if not isinstance(command, CloseRound):
                continue
            opened = before.open_rounds[0]
            for place, contribution in enumerate(command.contributions):
                attesters = tuple(
                    opened.committee[witnessing.witness]
                    for witnessing in command.witnessings
                    if place in list_held(witnessing.held)
                )
                trainer = opened.slots[contribution.slot].trainer
                self._commitments[command.round, contribution.blob_hash] = LoggedCommitment(
                    block.height, trainer, attesters, len(opened.committee)
                )


def read_history(paths: Iterable[Path]) -> UpdateHistory | None:
    """Replay the longest readable one of some peers' logs of a run; None if there is none.

    A shorter log, such as that of an ejected peer, may end before a rollback.
    """
    with ExitStack() as stack:
        logs = {}
        for path in paths:
            with _skipping_unreadable(path):
                logs[path] = stack.enter_context(copied_log(path))
        for path in sorted(logs, key=lambda path: -logs[path].height):
            with _skipping_unreadable(path), show_activity("reading the block log"):
                history = UpdateHistory(path)
                history.replay(logs[path])
                return history
    return None


@contextmanager
def _skipping_unreadable(path: Path) -> Iterator[None]:
    """Turn a log's error into a warning, since blobs can be inspected without their log."""
    try:
        yield
    except (PsycheError, OSError) as error:
        _log.warning("a block log cannot be read", path=str(path), cause=str(error))
