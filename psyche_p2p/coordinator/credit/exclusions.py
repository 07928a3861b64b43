"""Taking back the points of updates that aggregation excluded.

A round's points are credited when it closes, before any peer has run the filters. Their outcome is
deterministic, but only peers with a model know it. So they report it, and it enters the log with
the signatures of a quorum of them, as a param root does.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import replace

from psyche_p2p.coordinator.state.committee import MAX_COMMITTEE, rank
from psyche_p2p.coordinator.state.quorum import compute_quorum
from psyche_p2p.coordinator.state.replicated import State
from psyche_p2p.coordinator.state.require import require_rising
from psyche_p2p.coordinator.state.signed import Signed, Verify, require_signed
from psyche_p2p.errors import Rejected
from psyche_p2p.ids import PeerId, RoundIndex
from psyche_p2p.wire.commands import Exclude, PeerSignature
from psyche_p2p.wire.messages import Exclusion, Phase, Role
from psyche_p2p.wire.records import ClosedRound


def find_credited(state: State, exclusion: Exclusion) -> ClosedRound | None:
    """Return the round, if it is a recent one of this epoch and these updates still have points."""
    is_current = state.phase in (Phase.TRAIN, Phase.COOLDOWN)
    if not is_current or exclusion.round < state.epoch_since_round or not exclusion.places:
        return None
    for closed in state.closed_rounds:
        if closed.round == exclusion.round:
            paid = [place for place, points in enumerate(closed.points) if points]
            is_paid = tuple(sorted({*paid} & {*exclusion.places})) == exclusion.places
            return closed if is_paid else None
    return None


def list_reporters(state: State, index: RoundIndex) -> frozenset[PeerId]:
    """Return the voters with a model whose reports about a round count; a sample if many."""
    holders = (member.peer for member in state.vouchers if Role.TRAINER in member.join.roles)
    ranked = rank(holders, state.genesis, "exclusion", index.to_bytes(8, "little"))
    return frozenset(ranked[:MAX_COMMITTEE])


def make_exclusions(state: State, reports: Iterable[Signed]) -> Iterator[Exclude]:
    """Yield a command for each exclusion that a quorum reports and the log still lacks."""
    signatures = defaultdict[Exclusion, dict[PeerId, PeerSignature]](dict)
    for signed in reports:
        signatures[signed.message][signed.sender] = PeerSignature(signed.sender, signed.signature)
    for exclusion, by_sender in signatures.items():
        able = list_reporters(state, exclusion.round) if find_credited(state, exclusion) else ()
        signers = sorted(by_sender.keys() & able)
        if signers and len(signers) >= compute_quorum(len(able)):
            yield Exclude(exclusion, tuple(by_sender[peer] for peer in signers))


def is_reported(state: State, reports: Iterable[Signed]) -> bool:
    """Return True if some reporter names updates that still have their points."""
    return any(
        find_credited(state, signed.message)
        and signed.sender in list_reporters(state, signed.message.round)
        for signed in reports
    )


def apply_exclude(state: State, command: Exclude, verify: Verify) -> State:
    """Debit the points of a closed round's excluded updates."""
    exclusion, signers = command.exclusion, [signer.peer for signer in command.signatures]
    closed = find_credited(state, exclusion)
    if closed is None:
        raise Rejected(f"these updates of round {exclusion.round} have no points to take back")
    require_rising(signers, "reporters")
    able = list_reporters(state, exclusion.round)
    needed = max(1, compute_quorum(len(able)))
    if len(signers) < needed or not able.issuperset(signers):
        raise Rejected(f"an exclusion needs the signatures of {needed} voters with a model")
    for signer in command.signatures:
        require_signed(verify, state.genesis, signer.peer, exclusion, signer.signature)
    points = list(closed.points)
    for place in exclusion.places:
        state, points[place] = _debit(state, closed.accepted[place].trainer, points[place]), 0
    debited = replace(closed, points=tuple(points))
    rounds = tuple(debited if other is closed else other for other in state.closed_rounds)
    return replace(state, closed_rounds=rounds)


def _debit(state: State, trainer: PeerId, points: int) -> State:
    account = state.find_account(state.principal_of(trainer))
    if account is None:
        return state
    points = min(points, account.epoch_points)  # a conviction may have taken them already
    left = replace(account, epoch_points=account.epoch_points - points)
    accounts = state.accounts.updated({account.peer: left})
    return replace(state, accounts=accounts, points_issued=state.points_issued - points)
