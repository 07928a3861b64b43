"""Selection of committees and proposers (docs/reference/protocol.md, "Committees").

Every selection takes the first k members by rendezvous hashing of a seed and a purpose, so removing
one member does not reorder the others (D. Thaler and C. Ravishankar, "A Name-Based Mapping Scheme
for Rendezvous", 1996).
"""

from collections.abc import Iterable
from functools import lru_cache

from psyche_p2p.common.ids import PeerId, View, public_key_from_peer_id
from psyche_p2p.coordinator.state.faults import max_faulty
from psyche_p2p.coordinator.state.replicated import State
from psyche_p2p.coordinator.state.rules import Rules
from psyche_p2p.crypto.hashing import hash_parts
from psyche_p2p.wire.codec import cached_by_identity
from psyche_p2p.wire.messages import Role
from psyche_p2p.wire.records import Member


@lru_cache(maxsize=1 << 10)  # every use of a height's committee needs the same scores
def score(seed: bytes, purpose: str, peer: PeerId, subject: bytes = b"") -> bytes:
    """Return a peer's rendezvous hash for a purpose; the lowest ranks first."""
    key = public_key_from_peer_id(peer)
    return hash_parts("rendezvous", seed, purpose.encode(), key, subject)


def rank(peers: Iterable[PeerId], seed: bytes, purpose: str, subject: bytes = b"") -> list[PeerId]:
    """Sort peers by their rendezvous hash for this seed, purpose and subject."""
    return sorted(peers, key=lambda peer: score(seed, purpose, peer, subject))


@cached_by_identity(maxsize=64)  # this and proposer_order are queried often at each height
def committee_at(state: State) -> tuple[PeerId, ...]:
    """Return the committee that votes on the next block."""
    decider = find_decider(state)
    return (decider,) if decider else select_committee(state.rules, state.voters, state.seed)


def find_decider(state: State) -> PeerId | None:
    """Return the *decider*, which alone signs blocks; None if a quorum does.

    The rules may fix one, at every size. Otherwise one of exactly two voters decides: a
    quorum of both would tolerate no Byzantine voter either, and would stop whenever one of them
    sleeps. Being dropped does not unseat a decider that still attests, since its partner can get it
    dropped.
    """
    if state.rules.fixed_decider is not None:
        return state.rules.fixed_decider
    if len(state.voters) != 2:
        return None

    def preference(voter: Member) -> tuple[bool, bool, int, bool, PeerId]:
        is_gone = voter not in state.root_signers
        is_founder = voter.peer == state.rules.founder
        is_trainer = Role.TRAINER in voter.join.roles
        return is_gone, not is_trainer, voter.join.tier, not is_founder, voter.peer

    return min(state.voters, key=preference).peer


def select_deciding(state: State, peers: frozenset[PeerId]) -> frozenset[PeerId]:
    """Return the peers whose quorum is needed: only the decider if it is among them, else all."""
    decider = find_decider(state)
    return frozenset({decider}) if decider is not None and decider in peers else peers


@cached_by_identity(maxsize=64)
def proposer_order(state: State) -> tuple[PeerId, ...]:
    """Return the committee in round-robin proposer order, one proposer per view.

    Members that were skipped or silent, and have not been seen since, come last. So a dead member
    costs at most one view change, instead of one per turn.
    """
    last = {member.peer for member in state.members if member.was_skipped or member.silent_rounds}
    return tuple(
        sorted(
            committee_at(state),
            key=lambda peer: (peer in last, score(state.seed, "proposer", peer)),
        )
    )


def proposer_at(state: State, view: View) -> PeerId:
    """Return the proposer of the next block in this view."""
    order = proposer_order(state)
    return order[view % len(order)]


def select_committee(rules: Rules, members: Iterable[Member], seed: bytes) -> tuple[PeerId, ...]:
    """Select a committee: members with the witness role first, then by rendezvous hash.

    If not all members fit, max(1, f) seats are reserved for the trainers of the lowest tiers, which
    are the largest models. So some member knows every tier's root, while those with the witness
    role still form a quorum. The machine that decides every block takes one of those seats. Within
    a tier the founder comes first, because its signature confirms a root.
    """
    ranked = sorted(
        members,
        key=lambda member: (
            Role.WITNESS not in member.join.roles,
            score(seed, "committee", member.peer),
        ),
    )
    trainers = [member for member in ranked if Role.TRAINER in member.join.roles]
    reserved = max(1, max_faulty(rules.seats))
    trainers.sort(key=lambda trainer: (trainer.join.tier, trainer.peer != rules.founder))
    deciding = [member for member in ranked if member.peer == rules.fixed_decider]
    kept = (deciding + [trainer for trainer in trainers if trainer.peer != rules.fixed_decider])[
        :reserved
    ]
    seated = {member.peer for member in kept}
    others = [member.peer for member in ranked if member.peer not in seated]
    seated.update(others[: rules.seats - len(kept)])
    return tuple(member.peer for member in ranked if member.peer in seated)


def get_present(state: State, peers: Iterable[PeerId]) -> frozenset[PeerId]:
    """Return the committee members whose signatures still count: those that are voters."""
    return frozenset(peers).intersection(member.peer for member in state.voters)
