"""The adapter that presents the run's replicated state to consensus as an `Application`."""

from collections.abc import Callable
from functools import partial
from typing import NoReturn, TypeAlias

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import BlockHash, Height, PeerId, View
from psyche_p2p.consensus.application import Committee
from psyche_p2p.coordinator import (
    Sign,
    State,
    Statements,
    Verify,
    apply,
    build_block,
    committee_at,
    compute_quorum,
    due_commands,
    due_times_ms,
    proposer_order,
)
from psyche_p2p.crypto.identity import verify as verify_signature
from psyche_p2p.wire import Block

MAX_CLOCK_AHEAD_MS = 500
"""A block dated further ahead of the local clock gets no vote until the clock catches up."""
MAX_CLOCK_BEHIND_MS = 5000
"""A new block older than this many ms gets no vote: back-dating would shorten the next round.

The limit grows by this much per view, because views lengthen on a slow network.
"""

Apply: TypeAlias = Callable[[State, Block], State]


class RunApplication:
    """One peer's view of the run: the state at the head of the log, and its mempool."""

    def __init__(
        self,
        state: State,
        me: PeerId | None,
        sign: Sign,
        get_statements: Callable[[], Statements],
        clock_offset_ms: int,
        apply_to: Apply | None = None,
        verify: Verify = verify_signature,
    ) -> None:
        self._state = state
        self._me = me
        """None if this application only validates and applies blocks (`make_follower`)."""
        self._sign = sign
        self._get_statements = get_statements
        self.clock_offset_ms = clock_offset_ms
        """This machine's wall clock minus the driver's monotonic time. It may rise or fall."""
        self._log_offset_ms: int | None = None
        """The log's time minus the monotonic time, once `follow_log` was called."""
        self._last_due_ms = state.time_ms
        """The time of the state's latest timeout. `wall_ms` extrapolates the log only up to it."""
        self._apply_to = apply_to or partial(apply, verify=verify)
        # These three are computed on demand, and reset by every block.
        self._committee: Committee | None = None
        self._proposers: tuple[PeerId, ...] = ()
        self._members: frozenset[PeerId] = frozenset()
        self._checked: tuple[Block, State] | None = None
        """The block that was validated last and its result, so that it is not applied twice."""

    @property
    def state(self) -> State:
        """The state at the head of the log."""
        return self._state

    @property
    def height(self) -> Height:
        return Height(self._state.height + 1)

    @property
    def head(self) -> BlockHash:
        return self._state.block_hash

    def committee(self) -> Committee:
        if self._committee is None:
            members = committee_at(self._state)
            quorum = compute_quorum(len(members))
            self._committee = Committee(members, quorum, len(self._state.voters))
        return self._committee

    def proposer(self, view: View) -> PeerId:
        if not self._proposers:
            self._proposers = proposer_order(self._state)
        return self._proposers[view % len(self._proposers)]

    def is_member(self, peer: PeerId) -> bool:
        """Return True for voters, members and entrants, but not for mere applicants."""
        if not self._members:
            members = {member.peer for member in self._state.members}
            entrants = {entrant.peer for entrant in self._state.entrants}
            self._members = self.committee().voters.union(members, entrants)
        return peer in self._members

    def wall_ms(self, now_ms: int) -> int:
        """Return the date for blocks and joins: the wall clock, unless the log is ahead of it.

        The log's time never goes back. So while it is ahead of the wall clock, it is extrapolated
        by the monotonic clock, but only up to the state's latest timeout. Peers that have slept or
        restarted since the last block arrive at that same time.
        """
        own_ms = now_ms + self.clock_offset_ms
        if self._log_offset_ms is None:
            return own_ms
        return max(own_ms, min(now_ms + self._log_offset_ms, self._last_due_ms))

    def follow_log(self, now_ms: int) -> None:
        """Take the time of the newest block, which a quorum has checked, as the log's present.

        A block's time may be ahead by `MAX_CLOCK_AHEAD_MS`. So the estimate of the log's time is
        raised only to that much before the block's. Otherwise each proposer could push it further.
        """
        most_ms = self._state.time_ms - now_ms
        least_ms = most_ms - MAX_CLOCK_AHEAD_MS
        known_ms = least_ms if self._log_offset_ms is None else self._log_offset_ms
        self._log_offset_ms = min(max(known_ms, least_ms), most_ms)
        self._last_due_ms = max((self._state.time_ms, *due_times_ms(self._state)))

    def is_due(self, now_ms: int) -> bool:
        """Return True if a block is due, given the local mempool."""
        return bool(due_commands(self._state, self._get_statements(), self.wall_ms(now_ms)))

    def next_due_ms(self, now_ms: int) -> int | None:
        """Return the next monotonic time at which a block may become due by timeout."""
        wall_ms = self.wall_ms(now_ms)
        waits_ms = (time_ms - wall_ms for time_ms in due_times_ms(self._state))
        return next((now_ms + wait_ms for wait_ms in waits_ms if wait_ms > 0), None)

    def build_block(self, view: View, now_ms: int) -> Block | None:
        """Build the due block; None if none is due or it is invalid, which costs only this turn."""
        wall_ms = self.wall_ms(now_ms)
        commands = due_commands(self._state, self._get_statements(), wall_ms)
        if self._me is None or not commands:
            return None
        try:
            return build_block(self._state, view, self._me, self._sign, commands, wall_ms)
        except Rejected:
            return None

    def find_fault(self, block: Block) -> str | None:
        try:
            self._checked = (block, self._apply_to(self._state, block))
        except Rejected as rejected:
            return str(rejected)
        return None

    def find_untimely(self, block: Block, now_ms: int) -> str | None:
        ahead_ms = block.time_ms - self.wall_ms(now_ms)
        if ahead_ms > MAX_CLOCK_AHEAD_MS:
            return f"its time is {ahead_ms} ms ahead of our clock"
        # Lateness is judged by the wall clock alone: peers differ in their estimate of the log's
        # time.
        behind_ms = now_ms + self.clock_offset_ms - block.time_ms
        if behind_ms > (1 + block.view) * MAX_CLOCK_BEHIND_MS:
            return f"its time is {behind_ms} ms behind our clock"
        return None

    def apply_block(self, block: Block) -> None:
        if self._checked is None or self._checked[0] != block:
            self._checked = (block, self._apply_to(self._state, block))
        self._state = self._checked[1]
        self._committee = None
        self._proposers = ()
        self._members = frozenset()
        self._checked = None


def make_follower(state: State) -> RunApplication:
    """Return an application that validates and applies decided blocks, and proposes none."""
    return RunApplication(
        state, me=None, sign=_never_sign, get_statements=Statements, clock_offset_ms=0
    )


def _never_sign(_context: str, _message: bytes) -> NoReturn:
    raise AssertionError("a follower never signs")
