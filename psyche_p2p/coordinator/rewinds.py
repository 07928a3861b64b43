"""Rewinds: the run returns to an earlier state, and trains the samples since then again.

The log fixes the *rewind points*, of which every trainer takes a snapshot. An order ends the epoch,
and in its cooldown `Rewind` appends one round without updates, whose result is the point's state.
So round numbers go on, each has one root, and a peer without the snapshot resyncs as it always
does. The epoch closes once a quorum has reached that root.

Peers keep the newest points that they have room for. So if most holders cannot get a snapshot from
any peer, another `Rewind` replaces the last, and goes to the next *later* point, or back from the
newest. That is why the later points are only dropped when the epoch closes.

A tier's *holders* are the trainers of that tier's model or a larger one (`final_roots.py`).
"""

from collections import Counter
from collections.abc import Iterable
from dataclasses import replace
from fractions import Fraction
from itertools import compress

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import PeerId, RoundIndex
from psyche_p2p.coordinator.final_roots import final_attestation, list_holders
from psyche_p2p.coordinator.membership import with_accounts
from psyche_p2p.coordinator.state.budget import settle_samples, trim_returned
from psyche_p2p.coordinator.state.replicated import State, count_known
from psyche_p2p.coordinator.state.require import (
    require_epoch,
    require_full_model,
    require_phase,
    require_rising,
)
from psyche_p2p.coordinator.state.signed import Signed, Verify, require_signed
from psyche_p2p.wire.commands import PeerSignature, Rewind
from psyche_p2p.wire.messages import AttestedBlob, Phase
from psyche_p2p.wire.records import Account, ClosedRound, OpenRound, RewindPoint, RewindRound

MAX_REWIND_POINTS = 8
"""The maximum number of rewind points that the state keeps."""
_NEWEST_KEPT = 4
"""The number of newest points that are never dropped. They span the auditable rounds."""
KEPT_REWINDS = 32


def find_first_auditable(state: State) -> int:
    """Return the oldest round on which the log takes a verdict; negative in a young run."""
    return state.closed_count - state.rules.intervals.auditable_rounds


def note_rewind_points(state: State) -> State:
    """Add a rewind point if one is due, and give it its roots once they are agreed.

    A point that still lacks roots when those of a later round are agreed can never be verified. It
    is dropped, and a new one replaces it.
    """
    points = [
        point
        for point in state.rewind_points
        if point.param_roots or point.round >= state.param_round
    ]
    every = state.rules.intervals.point_rounds
    if state.closed_count // every > points[-1].round // every:
        # A rewind to this point deals the samples of the rounds that are open now again.
        idle = state
        for opened in state.open_rounds:
            idle = settle_samples(idle, opened, accepted=())
        points.append(
            RewindPoint(
                state.closed_count, idle.trained_samples, idle.data_index, idle.returned_batches
            )
        )
    points = [
        replace(point, param_roots=state.param_roots)
        if point.round == state.param_round and not point.param_roots
        else point
        for point in points
    ]
    return _with_rewind_points(state, _thin(state, points))


def _with_rewind_points(state: State, points: tuple[RewindPoint, ...]) -> State:
    """Replace the rewind points, and delete the accounts' counts for those that are dropped."""
    rounds = {point.round for point in points}
    is_kept = [old.round in rounds for old in state.rewind_points]
    if not all(is_kept):
        recounted = (
            replace(account, samples_since=tuple(compress(account.samples_since, is_kept)))
            for account in state.accounts
            if len(account.samples_since) > is_kept.index(False)
        )
        state = with_accounts(state, recounted)
    return replace(state, rewind_points=points)


def note_samples(state: State, opened: OpenRound, accepted: Iterable[AttestedBlob]) -> State:
    """Count a closing round's samples for their trainers, and for their teachers too."""
    supplied: Counter[PeerId] = Counter()
    teachers = {slot.trainer: slot.teacher for slot in opened.slots}
    for blob in accepted:
        supplied[blob.trainer] += blob.samples
        if (teacher := teachers[blob.trainer]) is not None:
            supplied[teacher] += blob.samples
    counted = []
    for account in filter(None, map(state.find_account, supplied)):
        before = (count_samples_since(state, account, point) for point in state.rewind_points)
        after = tuple(count + supplied[account.peer] for count in before)
        counted.append(replace(account, samples_since=after))
    return with_accounts(state, counted)


def count_samples_since(state: State, account: Account, point: RewindPoint) -> int:
    """Return how many of a peer's samples a rewind to this point would undo."""
    place = state.rewind_points.index(point)
    return account.samples_since[place] if place < len(account.samples_since) else 0


def _undo_samples(state: State, point: RewindPoint) -> State:
    """Subtract the samples since a point from all counts."""
    recounted = []
    for account in state.accounts:
        if undone := count_samples_since(state, account, point):
            left = tuple(count - undone for count in account.samples_since if count > undone)
            reduced = replace(account, samples_since=left)
            recounted.append(mark_suspect(state, reduced, account.suspect_round))
    return with_accounts(state, recounted)


def mark_suspect(state: State, convict: Account, index: RoundIndex | None) -> Account:
    """Set a convict's `suspect_round`, or clear it if a rewind there would undo no work of its."""
    has_work = index is not None and count_samples_since(state, convict, find_point(state, index))
    return replace(convict, suspect_round=index if has_work else None)


def list_overdue_rounds(state: State) -> list[RoundIndex]:
    """Return the rewind points that got no roots in their own round, as when a holder slept."""
    head = state.head_round
    attested_before = state.closed_count if head is None else head.applied_rounds
    return [
        point.round
        for point in state.rewind_points
        if not point.param_roots and point.round < attested_before
    ]


def _thin(state: State, points: list[RewindPoint]) -> tuple[RewindPoint, ...]:
    """If there are too many points, drop the one whose loss leaves the shortest gap for its age."""

    def measure_gap(index: int) -> Fraction:
        older = points[index - 1].round
        newer = points[index + 1].round
        return Fraction(newer - older, points[-1].round - newer)

    if len(points) > MAX_REWIND_POINTS:
        # The initial state stays, and so does a point before each auditable round.
        # That takes one more than the newest four if the oldest of those was fixed late.
        end = len(points) - _NEWEST_KEPT
        if points[end].round >= find_first_auditable(state):
            end -= 1
        candidates = range(1, end)
        del points[min(candidates, key=measure_gap)]
    return tuple(points)


def find_point(state: State, target: int) -> RewindPoint:
    """Return the newest rewind point with at most `target` rounds, or else the initial state."""
    for point in reversed(state.rewind_points):
        if point.param_roots and point.round <= target:
            return point
    return state.rewind_points[0]


def order_rewind(state: State, target: RoundIndex) -> State:
    """Have the current epoch, or else the next, end with a rewind to `target` or before it."""
    if state.phase is Phase.FINISHED:
        remedy = "train on from an earlier state: psyche-peer run continue RUN --round ROUND"
        raise Rejected("the run is finished", remedy)
    pending = target if state.rewind_target is None else state.rewind_target
    return replace(state, rewind_target=min(target, pending))


def is_rewinding(state: State) -> bool:
    """Return True from a `Rewind` to the end of its epoch."""
    is_last = bool(state.rewinds) and state.rewinds[-1].round + 1 == state.closed_count
    return is_last and state.phase is Phase.COOLDOWN


def apply_rewind(state: State, command: Rewind, verify: Verify) -> State:
    """COOLDOWN: append the round that restores a point's weights, data position and budget."""
    require_phase(state, Phase.COOLDOWN)
    require_epoch(state, command.epoch)
    require_full_model(state)  # only its holders can tell whether they have the snapshot
    rewinds = state.rewinds
    if is_rewinding(state):
        rewinds = rewinds[:-1]  # this one takes the place of the last
    if state.rewind_target is None or command.lacking:
        _require_lacking(state, command, verify)
        state, point = _pass_over(state, find_point(state, state.rewinds[-1].to_round))
    elif is_rewinding(state):
        point = find_point(state, min(state.rewind_target, state.rewinds[-1].to_round))
    else:
        point = find_point(state, state.rewind_target)
    index = state.next_round
    empty_round = ClosedRound(
        index, learning_rate_bits=0, local_steps=1, bits=state.sizing.bits, accepted=()
    )
    after = RoundIndex(index + 1)
    # A further rewind must not lead back to weights whose unconfirmed roots are forgotten here.
    forgotten = [root.param_round for root in state.unconfirmed if root.param_round > point.round]
    end = min(forgotten, default=after)
    points = tuple(
        old for old in state.rewind_points if old == point or (old.param_roots and old.round < end)
    )
    rewound = replace(
        _with_rewind_points(state, points),
        phase_since_ms=state.time_ms,
        next_round=after,
        closed_rounds=(empty_round,),
        param_round=after,
        param_roots=point.param_roots,
        unconfirmed=tuple(root for root in state.unconfirmed if root.param_round <= point.round),
        trained_samples=point.trained_samples,
        data_index=point.data_index,
        returned_batches=point.returned_batches,
        rewinds=(*rewinds, RewindRound(index, point.round))[-KEPT_REWINDS:],
        rewind_target=None,
    )
    return trim_returned(rewound)


def complete_rewind(state: State) -> State:
    """Make the rewind of this cooldown final, if any: drop the points and samples that it undoes.

    The result is stored as the epoch closes. Until then, it is the view in which to judge convicts.
    """
    if not is_rewinding(state):
        return state
    point = find_point(state, state.rewinds[-1].to_round)
    kept = [old for old in state.rewind_points if old.round <= point.round]
    points = _thin(state, [*kept, replace(point, round=state.closed_count)])
    return _with_rewind_points(_undo_samples(state, point), points)


def _pass_over(state: State, lacked: RewindPoint) -> tuple[State, RewindPoint]:
    """Choose the point to try instead of one that no peer serves, and note the work that stays."""
    points = state.rewind_points
    if lacked == points[-1]:  # it is dropped, so that the search now goes backwards
        return _with_rewind_points(state, points[:-1]), points[-2]
    later = points[points.index(lacked) + 1]
    marked = (
        replace(account, suspect_round=lacked.round)
        for account in state.accounts
        if account.failed_round is not None
        and account.suspect_round is None
        and count_samples_since(state, account, lacked) > count_samples_since(state, account, later)
    )
    return with_accounts(state, marked), later


def make_rewind(state: State, attestations: Iterable[Signed]) -> Rewind:
    """Build the `Rewind` of a cooldown, which is valid only if one is due."""
    if state.rewind_target is not None or not is_rewinding(state):
        return Rewind(state.epoch)
    holders = _list_widest_holders(state)
    statement = final_attestation(state, ())  # without roots: its signer cannot get the snapshot
    lacking = {
        signed.sender: signed.signature for signed in attestations if signed.message == statement
    }
    signers = sorted(holders.intersection(lacking))
    return Rewind(state.epoch, tuple(PeerSignature(peer, lacking[peer]) for peer in signers))


def _require_lacking(state: State, command: Rewind, verify: Verify) -> None:
    """Raise Rejected unless most holders lack the last rewind's snapshot, and there is another."""
    if state.rewind_target is not None or not is_rewinding(state) or len(state.rewind_points) == 1:
        raise Rejected("no rewind is due")
    signers = [signer.peer for signer in command.lacking]
    holders = _list_widest_holders(state)
    require_rising(signers, "holders")
    if not holders.issuperset(signers) or 2 * len(signers) <= len(holders):
        raise Rejected(f"not a majority of the {len(holders)} holders lacks the snapshot")
    statement = final_attestation(state, ())
    for signer in command.lacking:
        require_signed(verify, state.genesis, signer.peer, statement, signer.signature)


def _list_widest_holders(state: State) -> frozenset[PeerId]:
    """Return the holders of the largest model that is held; they can serve every other peer."""
    holders = list_holders(state)[: count_known(state.param_roots)]
    return next((peers for peers in reversed(holders) if peers), frozenset())
