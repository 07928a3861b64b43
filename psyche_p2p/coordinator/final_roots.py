"""The parameters that an epoch ends with: who may name them, and what settles a dispute.

The end needs a quorum of the closing committee, and each tier's root a quorum of those who hold
that tier: of the closing committee, or of all voters where no one of the committee does, or of
those who did accepted work where no voter does.

Where holders contradict each other or fall silent, everyone applies the last rounds again to the
parameters last agreed on, which gives all the same. Of more voters than may lie one is honest, so
their word decides, whatever the holders say.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from psyche_p2p.coordinator.committee import get_present
from psyche_p2p.coordinator.membership import list_earned
from psyche_p2p.coordinator.state.quorum import compute_quorum, max_faulty
from psyche_p2p.coordinator.state.replicated import (
    UNHELD,
    State,
    count_known,
    find_agreed,
    require_whole_vector,
)
from psyche_p2p.coordinator.state.require import require_rising
from psyche_p2p.coordinator.state.signed import Signed, Verify, latest_by_sender, require_signed
from psyche_p2p.errors import Rejected
from psyche_p2p.ids import ParamRoot, PeerId, short_id
from psyche_p2p.wire.commands import CloseEpoch, PeerSignature
from psyche_p2p.wire.messages import Attestation, Recount


def final_attestation(state: State, param_roots: tuple[ParamRoot, ...]) -> Attestation:
    """What members sign in COOLDOWN: the parameters after every settled round.

    `param_roots` are the signer's own: from the smallest tier's to its tier's.
    """
    return Attestation(state.epoch, state.next_round, (), state.closed_count, param_roots, 0, 0)


def recount_statement(state: State, param_roots: tuple[ParamRoot, ...]) -> Recount:
    """What a voter signs that applied the last rounds again.

    `param_roots` are those of the largest model that is known, and of every smaller one.
    """
    unheld = (UNHELD,) * (state.rules.max_tier + 1 - len(param_roots))
    return Recount(state.epoch, state.closed_count, param_roots + unheld)


def closing_voters(state: State) -> frozenset[PeerId]:
    """Everyone whose final attestation the end of this epoch can use."""
    return list_closers(state).union(*_juries(state))


def make_close_epoch(
    state: State, attestations: Iterable[Signed], recounts: Iterable[Signed]
) -> CloseEpoch | None:
    """The CloseEpoch that was said often enough; None as long as none was."""
    return _close_as_reached(state, attestations) or _close_as_recounted(state, recounts)


def _close_as_reached(state: State, attestations: Iterable[Signed]) -> CloseEpoch | None:
    """With what quorums say that their parameters are."""
    counts = {peer: state.root_count_of(peer) for peer in closing_voters(state)}
    said = latest_by_sender(
        one for one in attestations if _is_final(state, one.message, counts.get(one.sender))
    )
    vectors = {peer: signed.message.param_roots for peer, signed in said.items()}
    agreed = find_agreed(vectors, _juries(state))
    if agreed is None:
        return None
    signatures = tuple(
        PeerSignature(peer, said[peer].signature)
        for peer in sorted(said)
        if vectors[peer] == agreed[: len(vectors[peer])]
    )
    return CloseEpoch(state.epoch, agreed, signatures)


def require_final_roots(state: State, command: CloseEpoch, verify: Verify) -> None:
    """Rejected unless this is how the epoch's parameters ended, by the rules above."""
    require_whole_vector(state.rules, command.param_roots)
    require_rising([one.peer for one in command.signatures], "witnesses")
    if command.is_recounted:
        _require_recounted(state, command, verify)
    else:
        _require_reached(state, command, verify)


def _require_reached(state: State, command: CloseEpoch, verify: Verify) -> None:
    voters, root_counts = closing_voters(state), state.root_counts()
    statements = [
        final_attestation(state, command.param_roots[:count])
        for count in range(len(command.param_roots) + 1)
    ]
    for one in command.signatures:
        if one.peer not in voters:
            raise Rejected(f"{short_id(one.peer)} is not on the committee of this epoch's end")
        statement = statements[root_counts.get(one.peer, 0)]
        require_signed(verify, state.genesis, one.peer, statement, one.signature)
    signers = frozenset(one.peer for one in command.signatures)
    _require_quorum(signers, list_closers(state), "witnesses reached these roots")
    for place, holders in enumerate(_juries(state)):
        tier = state.rules.max_tier - place
        if holders:
            _require_quorum(signers, holders, f"holders of tier {tier} reached its root")
        elif command.param_roots[place] != UNHELD:
            raise Rejected(f"a root of tier {tier}, which nobody holds any more")


def _close_as_recounted(state: State, recounts: Iterable[Signed]) -> CloseEpoch | None:
    """With what more voters than may lie found."""
    able = list_closers(state)
    said = latest_by_sender(
        one
        for one in recounts
        if one.sender in able and one.message == recount_statement(state, one.message.param_roots)
    )
    found = Counter(one.message.param_roots for one in said.values())
    roots, count = max(found.items(), key=lambda one: (one[1], one[0]), default=((), 0))
    if count < _count_believed(state):
        return None
    signatures = tuple(
        PeerSignature(peer, said[peer].signature)
        for peer in sorted(said)
        if said[peer].message.param_roots == roots
    )
    return CloseEpoch(state.epoch, roots, signatures, is_recounted=True)


def _require_recounted(state: State, command: CloseEpoch, verify: Verify) -> None:
    able, statement = list_closers(state), recount_statement(state, command.param_roots)
    for one in command.signatures:
        if one.peer not in able:
            raise Rejected(f"{short_id(one.peer)} has no part in this epoch's recount")
        require_signed(verify, state.genesis, one.peer, statement, one.signature)
    count, needed = len(command.signatures), _count_believed(state)
    if count < needed:
        raise Rejected(f"{count} of {needed} voters recounted these roots")


def _count_believed(state: State) -> int:
    """How many must have found the same: one more than may lie, and two where there are two."""
    closers = len(list_closers(state))
    return min(closers, max(2, max_faulty(closers) + 1))


def list_closers(state: State) -> frozenset[PeerId]:
    """Who says that the epoch ends so: the closing committee, or all if none of it is left."""
    return get_present(state, state.closing_committee) or _everyone(state)


def _juries(state: State) -> list[frozenset[PeerId]]:
    """By place in the vector of roots, those who may name it.

    Newcomers without a vote may keep a part of the model that no voter holds, if they have done
    accepted work. They bring back none that was lost: whoever does that has to have a vote.
    """
    seated = state.holders_among(list_closers(state))
    everyone = state.holders_among(_everyone(state))
    newcomers = state.holders_among(_working_newcomers(state))
    known = count_known(state.param_roots)
    return [
        seated[place] or everyone[place] or (newcomers[place] if place < known else frozenset())
        for place in range(len(state.param_roots))
    ]


def _everyone(state: State) -> frozenset[PeerId]:
    return frozenset(member.peer for member in state.vouchers)


def _working_newcomers(state: State) -> frozenset[PeerId]:
    newcomers = (one.peer for one in state.active_members if not one.has_voting_rights)
    return frozenset(newcomers).intersection(list_earned(state))


def _is_final(state: State, said: Attestation, root_count: int | None) -> bool:
    """Whether this is a final attestation, whatever parameters its voter reached."""
    return len(said.param_roots) == root_count and said == final_attestation(
        state, said.param_roots
    )


def _require_quorum(signers: frozenset[PeerId], voters: frozenset[PeerId], what: str) -> None:
    count, needed = len(signers & voters), compute_quorum(len(voters))
    if count < needed:
        raise Rejected(f"{count} of {needed} {what}")
