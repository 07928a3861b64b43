"""Who witnesses, votes and proposes at a height (docs/protocol.md, "Committees").

Every choice among members is "the first k in the order of this seed and purpose": rendezvous
hashing, an order that losing one of them does not change for the others (D. Thaler and
C. Ravishankar, "A Name-Based Mapping Scheme for Rendezvous", 1996).
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache

from psyche_p2p.coordinator.state.quorum import max_faulty
from psyche_p2p.coordinator.state.replicated import State
from psyche_p2p.coordinator.state.rules import Rules
from psyche_p2p.hashing import hash_parts
from psyche_p2p.ids import PeerId, View, public_key_from_peer_id
from psyche_p2p.wire.codec import cached_by_identity
from psyche_p2p.wire.messages import Role
from psyche_p2p.wire.records import Member

MAX_COMMITTEE = 32


@lru_cache(maxsize=1 << 10)  # the same few are asked for wherever a height's committee counts
def score(seed: bytes, purpose: str, peer: PeerId, subject: bytes = b"") -> bytes:
    """Where a peer stands for a purpose: the lowest comes first."""
    key = public_key_from_peer_id(peer)
    return hash_parts("rendezvous", seed, purpose.encode(), key, subject)


def rank(peers: Iterable[PeerId], seed: bytes, purpose: str, subject: bytes = b"") -> list[PeerId]:
    """The peers in the order of this seed, purpose and subject."""
    return sorted(peers, key=lambda peer: score(seed, purpose, peer, subject))


@cached_by_identity(maxsize=64)  # both are asked for again and again at every height
def committee_at(state: State) -> tuple[PeerId, ...]:
    """The voters on the block that follows this state."""
    return select_committee(state.rules, state.voters, state.seed)


@cached_by_identity(maxsize=64)
def proposer_order(state: State) -> tuple[PeerId, ...]:
    """The committee in the order in which its members propose, one a view, then again.

    Members that were passed over or silent, and have not been heard of since, come last: a dead one
    costs one view change at most, and not one in every turn of its own.
    """
    late = {one.peer for one in state.members if one.is_late or one.silent_rounds > 0}
    return tuple(
        sorted(
            committee_at(state),
            key=lambda peer: (peer in late, score(state.seed, "proposer", peer)),
        )
    )


def proposer_at(state: State, view: View) -> PeerId:
    """Who may propose the block that follows this state in this view."""
    order = proposer_order(state)
    return order[view % len(order)]


def select_committee(rules: Rules, members: Iterable[Member], seed: bytes) -> tuple[PeerId, ...]:
    """The members of a committee: those with the witness role first, then by rendezvous.

    Where not all members find a seat, as many as may lie in a committee of its size, and at least
    one, are kept for the trainers of the lowest tiers: somebody must know every tier's parameters,
    and those with the witness role still decide alone.
    """
    if rules.authorities:
        return rules.authorities
    size = rules.witness_nodes or MAX_COMMITTEE
    ranked = sorted(
        members,
        key=lambda member: (
            Role.WITNESS not in member.join.roles,
            score(seed, "committee", member.peer),
        ),
    )
    trainers = [member for member in ranked if Role.TRAINER in member.join.roles]
    kept = sorted(trainers, key=lambda one: one.join.tier)[: max(1, max_faulty(size))]
    seated = {one.peer for one in kept}
    others = [member.peer for member in ranked if member.peer not in seated]
    seated.update(others[: size - len(kept)])
    return tuple(member.peer for member in ranked if member.peer in seated)


def get_present(state: State, peers: Iterable[PeerId]) -> frozenset[PeerId]:
    """Those of a committee whose word still counts: authorities, and voters."""
    if state.rules.authorities:
        return frozenset(peers)
    return frozenset(peers).intersection(member.peer for member in state.voters)
