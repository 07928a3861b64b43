"""The life of an epoch: who enters, when training begins, and how it ends.

Whoever is warm works; voting rights come after probation, and to few at once. Trainers may also
come while an epoch lasts, and then wait for the next one only to vote.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace

from psyche_p2p.coordinator.assignment import open_rounds, require_learning_rates, trainers_of
from psyche_p2p.coordinator.committee import score, select_committee
from psyche_p2p.coordinator.final_roots import require_final_roots
from psyche_p2p.coordinator.membership import (
    forget_strangers,
    list_earned,
    settle_points,
    with_applicants,
)
from psyche_p2p.coordinator.state.quorum import compute_quorum
from psyche_p2p.coordinator.state.replicated import State, new_member
from psyche_p2p.coordinator.state.require import (
    require_elapsed,
    require_epoch,
    require_phase,
    require_rising,
)
from psyche_p2p.coordinator.state.schedule import compute_batch_size
from psyche_p2p.coordinator.state.signed import Verify, require_signed
from psyche_p2p.errors import Rejected
from psyche_p2p.hashing import DIGEST_BYTES
from psyche_p2p.ids import EpochIndex, ParamRoot, PeerId, RoundIndex, short_id
from psyche_p2p.wire.commands import BeginTraining, CloseEpoch, Enter, OpenEpoch
from psyche_p2p.wire.messages import Phase, Role, WarmupDone
from psyche_p2p.wire.records import Applicant, Member, MemberStatus

_MOST_LATE = 8
"""So many enter with one block at the most."""
_SPEED_WITHOUT_WORK = 1
"""Of who came during the epoch, until something of it is delivered."""


def apply_open_epoch(state: State, command: OpenEpoch, _verify: Verify) -> State:
    """WAITING_FOR_MEMBERS -> WARMUP: applicants become entrants, up to the run's limit.

    Strangers for whom there was no room must ask again, as whoever is still there does at once. Or
    hundreds of keys that asked once would be in the way until they were drawn, a few an epoch.
    """
    require_phase(state, Phase.WAITING_FOR_MEMBERS)
    require_epoch(state, command.epoch)
    if state.enough_since_ms is None:
        enough = state.fewest_applicants
        ready = len(state.applicants)
        tier = state.largest_known_tier
        raise Rejected(
            f"{ready} peers are ready, {enough} with a trainer are needed that holds tier {tier}",
            "a member must hold all of the model that is still known",
        )
    require_elapsed(
        state, state.enough_since_ms, state.rules.waiting_extra_ms, "more members may come"
    )
    entrants = _select_entrants(state)
    chosen = {one.peer for one in entrants}
    left = (one for one in state.applicants if one.peer not in chosen)
    return replace(
        state,
        phase=Phase.WARMUP,
        phase_since_ms=state.time_ms,
        entrants=entrants,
        applicants=tuple(one for one in left if not state.is_stranger(one.peer)),
    )


def apply_begin_training(state: State, command: BeginTraining, verify: Verify) -> State:
    """WARMUP -> TRAIN with the entrants that are warm, or back to waiting with too few of them."""
    require_phase(state, Phase.WARMUP)
    require_epoch(state, command.epoch)
    warm = _require_warm(state, command, verify)
    require_learning_rates(state, command.learning_rate_bits)
    if len(warm) < len(state.entrants):
        waiting = f"{len(state.entrants) - len(warm)} of {len(state.entrants)} are not warm"
        require_elapsed(state, state.phase_since_ms, state.rules.warmup_ms, waiting)
    members = _members_of(state, warm)
    if not _is_enough(state, members):
        return _abandon_epoch(state, warm)
    begun = replace(
        state,
        phase=Phase.TRAIN,
        phase_since_ms=state.time_ms,
        epoch_since_ms=state.time_ms,
        epoch_since_round=state.next_round,
        head_since_ms=state.time_ms,
        members=members,
        entrants=(),
    )
    return open_rounds(begun, command.learning_rate_bits, begun.stretch)


def apply_enter(state: State, command: Enter, verify: Verify) -> State:
    """TRAIN: trainers that came during the epoch get work from the next round on.

    A key costs nothing, so until they have delivered something nobody waits for them, and their
    batches are as small as batches are. Who is back is waited for, once for each stay with work.
    """
    require_phase(state, Phase.TRAIN)
    require_epoch(state, command.epoch)
    if state.is_ending:
        raise Rejected("this epoch opens no more rounds")
    peers = [one.peer for one in command.ready]
    require_rising(peers, "ready peers")
    able, room = list_late(state), count_late_places(state, peers)
    if not 0 < len(peers) <= room:
        raise Rejected(f"{len(peers)} enter, there is room for {room}")
    entering = {}
    for one in command.ready:
        if one.peer not in able:
            raise Rejected(f"{short_id(one.peer)} is no trainer that waits for work")
        require_signed(verify, state.genesis, one.peer, ready_statement(state), one.signature)
        entering[one.peer] = _make_late(state, able[one.peer])
    members = {one.peer: one for one in _list_memorable(state)} | entering
    return replace(
        state,
        members=tuple(member for _, member in sorted(members.items())),
        applicants=tuple(one for one in state.applicants if one.peer not in entering),
    )


def _list_memorable(state: State) -> Iterator[Member]:
    """The members without those that are gone and never did anything.

    Or somebody could enter and leave with one key after the other, until the epoch ends.
    """
    slots = [slot for opened in state.open_rounds for slot in opened.slots]
    awaited = {slot.trainer for slot in slots} | {slot.teacher for slot in slots}
    for one in state.members:
        is_here = one.status is MemberStatus.ACTIVE or one.has_voting_rights
        if is_here or one.peer in awaited or state.has_worked(one.peer):
            yield one


def list_late(state: State) -> dict[PeerId, Applicant]:
    """The trainers that wait and could work in this epoch."""
    active = {one.peer for one in state.active_members}
    return {
        one.peer: one
        for one in state.applicants
        if Role.TRAINER in one.join.roles and one.peer not in active
    }


def count_late_places(state: State, entering: Iterable[PeerId]) -> int:
    """Return how many of these peers may enter before earlier ones have delivered something.

    If all of them are trusted, untrusted members do not count: Sybil keys cannot keep them out.
    """
    active = state.select_representatives(state.active_members)
    if all(map(state.is_trusted, entering)):
        active = [member for member in active if state.is_trusted(member.peer)]
    unproven = sum(
        one.silent_rounds > 0 and not one.has_voting_rights and one.peer not in state.rules.teachers
        for one in active
    )
    places = _count_places(state, len(active) - unproven) - len(active)
    free = min(places, state.rules.max_members - len(state.active_members))
    return max(0, min(max(1, len(active) // 3) - unproven, free, _MOST_LATE))


def ready_statement(state: State) -> WarmupDone:
    """What they sign: that they follow the run's parameters, which move with every round."""
    return WarmupDone(state.epoch, RoundIndex(0), ParamRoot(bytes(DIGEST_BYTES)))


def _make_late(state: State, applicant: Applicant) -> Member:
    """Who voted goes on voting; others have no vote before the next epoch."""
    before = state.find_member(applicant.peer)
    has_delivered = before is not None and before.tokens_per_s > _SPEED_WITHOUT_WORK
    return replace(
        new_member(applicant.peer, applicant.join),
        silent_rounds=0 if has_delivered else 1,
        tokens_per_s=_SPEED_WITHOUT_WORK,
        has_voting_rights=before is not None and before.has_voting_rights,
    )


def enter_cooldown(state: State) -> State:
    """TRAIN -> COOLDOWN, once the last open round is settled."""
    return replace(
        state,
        phase=Phase.COOLDOWN,
        phase_since_ms=state.time_ms,
        closing_committee=select_committee(state.rules, state.vouchers, state.seed),
    )


def apply_close_epoch(state: State, command: CloseEpoch, verify: Verify) -> State:
    """COOLDOWN -> waiting, paused or finished, with the parameters that quorums reached."""
    require_phase(state, Phase.COOLDOWN)
    require_epoch(state, command.epoch)
    require_elapsed(state, state.phase_since_ms, state.rules.cooldown_ms, "members may still save")
    require_final_roots(state, command, verify)
    stay = tuple(Applicant(one.peer, one.join) for one in state.active_members)
    closed = replace(
        settle_points(state),
        phase=_phase_after_epoch(state),
        phase_since_ms=state.time_ms,
        epoch=EpochIndex(state.epoch + 1),
        is_ending=False,
        is_pause_pending=False,
        applicants=with_applicants(state.applicants, stay),
        param_round=state.closed_count,
        param_roots=command.param_roots,
        closing_committee=(),
        audits=tuple(audit for audit in state.audits if audit.is_probation),
        searches=(),
    )
    return forget_strangers(closed)


def warm_statement(state: State) -> WarmupDone:
    """What entrants sign in WARMUP: they hold the parameters that the epoch begins with."""
    return WarmupDone(state.epoch, state.param_round, state.param_root)


def _select_entrants(state: State) -> tuple[Applicant, ...]:
    """Everyone if there is room; else voters and teachers first, then who has done work, then by
    rendezvous.

    Voters that did not ask to work keep their places. One entrant must hold all of the model that
    is known: where there is no room for any, the first of them is one too many.
    """
    voters, earned = {member.peer for member in state.voters}, list_earned(state)
    idle = len(voters - {one.peer for one in state.applicants})
    proven = sum(one.peer in voters or one.peer in earned for one in state.applicants)
    room = min(state.rules.max_members - idle, _count_places(state, proven))
    ranked = sorted(
        state.applicants,
        key=lambda one: (
            one.peer not in voters and one.peer not in state.rules.teachers,
            state.trust_of(one.peer),
            state.is_delegate(one.peer),
            one.peer not in earned and not state.is_invited(one.peer),
            score(state.seed, "entrant", one.peer),
        ),
    )
    chosen = ranked[: max(1, room)]
    if not any(state.is_keeper(one.join) for one in chosen):
        chosen.append(next(one for one in ranked if state.is_keeper(one.join)))
    return with_applicants((), tuple(chosen))


def _count_places(state: State, proven: int) -> int:
    """How many may enter an open run, of whom so many have a vote or have done accepted work.

    As many as a round has samples for, so that everyone gets work in every round, and whoever does
    none is soon dropped. Or hundreds of keys without machines would hold up an epoch from its first
    round to its last.
    """
    rules = state.rules
    if not rules.is_open:
        return rules.max_members
    batch_size = compute_batch_size(rules, state.data_index)
    return max(rules.init_min_members, batch_size, proven + proven // 2)


def _require_warm(state: State, command: BeginTraining, verify: Verify) -> tuple[Applicant, ...]:
    entrants = {one.peer: one for one in state.entrants}
    peers = [one.peer for one in command.warm]
    require_rising(peers, "warm peers")
    statement = warm_statement(state)
    for one in command.warm:
        if one.peer not in entrants:
            raise Rejected(f"{short_id(one.peer)} is not entering this epoch")
        require_signed(verify, state.genesis, one.peer, statement, one.signature)
    return tuple(entrants[peer] for peer in peers)


def _members_of(state: State, warm: tuple[Applicant, ...]) -> tuple[Member, ...]:
    """Who is warm works, at the speed that was measured where one was; who voted goes on voting.

    An epoch that began without some voters would leave the liars among the others too much.
    """
    known = {member.peer: member.tokens_per_s for member in state.members}
    voters = _select_voters(state, warm)
    working = {
        member.peer: replace(
            member,
            tokens_per_s=known.get(member.peer, member.tokens_per_s),
            has_voting_rights=member.peer in voters,
        )
        for member in (new_member(one.peer, one.join) for one in warm)
    }
    idle = {
        member.peer: replace(
            member, status=MemberStatus.DROPPED, silent_rounds=member.silent_rounds + 1
        )
        for member in state.voters
        if member.peer not in working and not state.rules.authorities
    }
    return tuple(member for _, member in sorted((working | idle).items()))


def _select_voters(state: State, warm: tuple[Applicant, ...]) -> frozenset[PeerId]:
    """Who votes in the new epoch: everyone who did, and a few who have passed probation.

    To be warm takes no machine, only a key. And so few at once that those who voted before are
    still a quorum without them; a single voter takes a second, or no run would grow. Who had left
    and is back is no newcomer.

    Invited members vote at once: the owner trusts them as a whole, and the fewer of them vote, the
    more a Byzantine one counts. A member and its delegates share one vote.
    """
    entering = frozenset(one.peer for one in warm)
    returning = entering.intersection(one.peer for one in state.members if one.has_voting_rights)
    before = returning.union(member.peer for member in state.voters)
    represented = {state.principal_of(peer) for peer in before}
    candidates = (
        entrant for entrant in warm if state.principal_of(entrant.peer) not in represented
    )
    newcomers = frozenset(entrant.peer for entrant in state.select_representatives(candidates))
    invited = frozenset(filter(state.is_invited, newcomers))
    earned = list_earned(state)
    able = [peer for peer in newcomers - invited if not state.is_on_probation(peer)]
    able.sort(key=lambda peer: (-earned.get(peer, 0), score(state.seed, "vote", peer)))
    return before.union(invited, able[: max(1, (len(before) - 1) // 2)])


def _is_enough(state: State, members: tuple[Member, ...]) -> bool:
    """Whether these may take the log over: enough, a keeper, and a quorum of today's voters.

    Without the last rule a proposer that leaves out what others said could begin alone.
    """
    working = [one for one in members if one.status is MemberStatus.ACTIVE]
    entering = {one.peer for one in state.entrants}
    incumbents = entering.intersection(one.peer for one in state.active_voters)
    staying = incumbents.intersection(one.peer for one in working)
    return (
        len(working) >= state.rules.min_members
        and any(state.is_keeper(one.join) for one in working)
        and any(trainer.has_voting_rights for trainer in trainers_of(working))
        and (not incumbents or len(staying) >= compute_quorum(len(incumbents)))
    )


def _abandon_epoch(state: State, warm: tuple[Applicant, ...]) -> State:
    """WARMUP -> WAITING_FOR_MEMBERS: newcomers who were not warm must ask again."""
    voters = {one.peer for one in state.active_voters}
    staying = tuple(one for one in state.entrants if one.peer in voters)
    return replace(
        state,
        phase=Phase.WAITING_FOR_MEMBERS,
        phase_since_ms=state.time_ms,
        entrants=(),
        applicants=with_applicants(state.applicants, (*warm, *staying)),
    )


def _phase_after_epoch(state: State) -> Phase:
    if state.next_round >= state.rules.total_rounds:
        return Phase.FINISHED
    return Phase.PAUSED if state.is_pause_pending else Phase.WAITING_FOR_MEMBERS
