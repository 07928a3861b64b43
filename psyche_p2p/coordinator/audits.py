"""Audits: whose work somebody does again, who judges an accusation, and what follows from it.

What an honest trainer says follows from the log, window after window of its memory, so that anybody
who was there can do its work again. Whose is done again is drawn after the work (docs/protocol.md,
"Audits"). An accusation proves nothing by itself: others repeat the same work, and only a quorum of
all who can proves it.

Probation turns the burden of proof around: a new key's window is always audited, and its updates
stay out of the model until the auditor's passing verdict is in the log.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace

from psyche_p2p.coordinator.committee import MAX_COMMITTEE, rank
from psyche_p2p.coordinator.membership import eject, forfeit, with_members
from psyche_p2p.coordinator.state.quorum import compute_quorum, max_faulty
from psyche_p2p.coordinator.state.replicated import State
from psyche_p2p.coordinator.state.require import require_account, require_rising
from psyche_p2p.coordinator.state.rules import Rules
from psyche_p2p.coordinator.state.signed import Signed, Verify, require_signed
from psyche_p2p.errors import Rejected
from psyche_p2p.hashing import hash_parts
from psyche_p2p.ids import PeerId, RoundIndex, short_id
from psyche_p2p.wire.commands import EndProbation, Judge, PeerSignature
from psyche_p2p.wire.messages import Role, Verdict
from psyche_p2p.wire.records import Audit, Member, MemberStatus, Search

MIN_JUDGES = 4
"""Fewer cannot tell a liar among them: then the log settles nothing."""
AUDIT_WINDOWS = 5
"""How old, in windows of memory, work may get until it is judged. Trainers keep what that takes."""
MAX_FALSE_ACCUSATIONS = 2
_ALWAYS = 1000


# Whose work, and by whom


def draw_audits(state: State) -> State:
    """Call when a round was settled: one later than a window's last, it draws who is audited.

    Nobody knew this block's seed before the window's last round was settled.
    """
    window, last = state.rules.reset_interval_rounds, state.closed_count - 1
    if last % window or last <= state.epoch_since_round:
        return state
    first = RoundIndex(max(last - window, state.epoch_since_round))
    oldest = last - AUDIT_WINDOWS * window
    trusted = _list_auditors(state)
    return replace(
        state,
        audits=(
            *(one for one in state.audits if one.first_round >= oldest),
            *_draw(state, first, last - first, trusted),
        ),
        searches=(
            *(one for one in state.searches if one.first_round >= oldest),
            *_draw_search(state, first, trusted),
        ),
    )


def _draw(state: State, first: RoundIndex, most: int, trusted: Sequence[Member]) -> Iterator[Audit]:
    """Half of all audits repeat one round, a quarter two, and so on.

    Whoever always lies is found out by the shortest, and yet no round is safe. Rounds wait for the
    busiest auditor, so there is one lot for all, and each audits its neighbour in a drawn circle.
    """
    lot = hash_parts("audit", state.seed)
    chance, length = (int.from_bytes(lot[at : at + 8], "little") for at in (0, 8))
    rounds = min(most, length & -length or most)
    members = _list_auditable(state)
    drawn = [
        member for member in members if chance % _ALWAYS < _count_chances(state, member, first)
    ]
    for peer, auditor in _pair_with_auditors(state, drawn, trusted):
        yield Audit(peer, auditor, first, rounds, state.seed)


def _pair_with_auditors(
    state: State, audited: Iterable[Member], auditors: Sequence[Member]
) -> Iterator[tuple[PeerId, PeerId]]:
    """Pair each member with the next auditor in the drawn circle that holds its tier, if any."""
    circle = rank((member.peer for member in state.members), state.seed, "audit")
    for member in audited:
        if able := set(_select_others(state, auditors, member)):
            place = circle.index(member.peer)
            auditor = next(peer for peer in circle[place:] + circle[:place] if peer in able)
            yield member.peer, auditor


def draw_probation_audits(state: State) -> State:
    """Order an audit of each probation window that the round just settled has completed.

    A window also ends with its epoch. One with too few updates proves too little and is dropped.
    """
    window, end = state.rules.reset_interval_rounds, state.closed_count
    worked = [member for member in state.members if member.probation_rounds]
    if not worked or (end % window and state.open_rounds):
        return state
    first = RoundIndex(max((end - 1) // window * window, state.epoch_since_round))
    due = [
        member
        for member in worked
        if member.probation_rounds >= state.rules.min_probation_rounds
        and state.is_on_probation(member.peer)
        and has_auditor(state, member)
        and not _is_forgiven(state, member.peer, first)
    ]
    audits = (
        Audit(peer, auditor, first, end - first, state.seed, is_probation=True)
        for peer, auditor in _pair_with_auditors(state, due, _list_auditors(state))
    )
    reset = {member.peer: replace(member, probation_rounds=0) for member in worked}
    return replace(with_members(state, reset), audits=(*state.audits, *audits))


def _is_forgiven(state: State, peer: PeerId, first: RoundIndex) -> bool:
    """Return True if this window began before the peer's conviction: it cannot fail twice in it."""
    account = state.find_account(peer)
    return account is not None and account.failed_round is not None and first < account.failed_round


def has_auditor(state: State, member: Member) -> bool:
    """Return True if some voter can audit this trainer. Without one its probation never ends."""
    return state.rules.audit_permille > 0 and bool(
        _select_others(state, _list_auditors(state), member)
    )


def _draw_search(state: State, first: RoundIndex, trusted: Sequence[Member]) -> tuple[Search, ...]:
    """In each window one of those who hold the largest model looks at whoever seems odd."""
    largest = min((one.join.tier for one in trusted), default=None)
    if largest is None or state.rules.audit_permille == 0:
        return ()
    holders = (one.peer for one in trusted if one.join.tier == largest)
    return (Search(rank(holders, state.seed, "search")[0], first, state.seed),)


def _count_chances(state: State, member: Member, first: RoundIndex) -> int:
    """Of a thousand: so that all audits together take the run's share of all trainers' time.

    Newcomers are drawn twice as often. Whoever was found out is drawn always, but for work that it
    had begun by then: what failed once may have gone on failing.
    """
    share, window = state.rules.audit_permille, state.rules.reset_interval_rounds
    account = state.find_account(state.principal_of(member.peer))
    if share and account is not None and account.failed_round is not None:
        return _ALWAYS if first >= account.failed_round else 0
    chances = 2 * share * window // ((window - 1).bit_length() + 2)
    return chances if member.has_voting_rights else 2 * chances


def _list_auditable(state: State) -> list[Member]:
    """Also who left or was dropped since: or a liar would go whenever somebody is drawn.

    Trainers on probation have audits of their own.
    """
    return [
        member
        for member in _list_trainers(state.members)
        if member.status is not MemberStatus.EJECTED and not state.is_on_probation(member.peer)
    ]


def _list_auditors(state: State) -> list[Member]:
    return [voter for voter in _list_trainers(state.voters) if not _is_distrusted(state, voter)]


def _is_distrusted(state: State, member: Member) -> bool:
    account = state.find_account(state.principal_of(member.peer))
    return account is not None and account.false_accusations >= MAX_FALSE_ACCUSATIONS


def _list_trainers(members: Iterable[Member]) -> list[Member]:
    return [one for one in members if Role.TRAINER in one.join.roles]


def _select_others(state: State, trainers: Iterable[Member], member: Member) -> list[PeerId]:
    """Return the trainers that can replay this member's work and do not share its principal."""
    tier, principal = member.join.tier, state.principal_of(member.peer)
    able = (trainer.peer for trainer in trainers if trainer.join.tier <= tier)
    return [peer for peer in able if state.principal_of(peer) != principal]


def count_past_rounds(rules: Rules) -> int:
    """How far back a trainer may have to go to repeat others' work."""
    return (AUDIT_WINDOWS + 1) * rules.reset_interval_rounds if rules.audit_permille > 0 else 0


# What they find


def find_audit(state: State, peer: PeerId, first_round: RoundIndex) -> Audit | None:
    """The audit of a trainer's rounds from this one on, if it is not settled or forgotten.

    It was drawn, or a search may find this trainer.
    """
    about = (peer, first_round)
    drawn = next((one for one in state.audits if (one.peer, one.first_round) == about), None)
    if drawn is not None:
        return drawn
    searches = (one for one in state.searches if one.first_round == first_round)
    return next((_follow(one, peer) for one in searches if peer in list_suspects(state, one)), None)


def list_suspects(state: State, search: Search) -> frozenset[PeerId]:
    """Whom a search may find: trainers whose work its auditor can repeat, and nobody else does.

    Of whoever was found out what it had begun by then is forgiven, as always.
    """
    auditor, first = state.find_member(search.auditor), search.first_round
    if auditor is None:
        return frozenset()
    drawn = {one.peer for one in state.audits if one.first_round == first}
    accounts = {one.peer: state.find_account(state.principal_of(one.peer)) for one in state.members}
    return frozenset(
        one.peer
        for one in _list_auditable(state)
        if one.join.tier >= auditor.join.tier
        and state.principal_of(one.peer) != state.principal_of(search.auditor)
        and one.peer not in drawn
        and (found := accounts[one.peer]) is not None
        and (found.failed_round is None or found.failed_round <= first)
    )


def _follow(search: Search, peer: PeerId) -> Audit:
    """What a search becomes that finds this trainer: one round is enough for who always lies."""
    return Audit(peer, search.auditor, search.first_round, 1, search.seed)


def list_judges(state: State, audit: Audit) -> frozenset[PeerId]:
    """Who looks into an accusation: the auditor, and by lot others who can repeat the work.

    Also if they are too few to convict: each then stops trusting whom it finds guilty.
    """
    able = _list_able(state, audit)
    if audit.auditor not in able:
        return frozenset()
    others = rank((one for one in able if one != audit.auditor), audit.seed, "judge")
    return frozenset((audit.auditor, *others[: MAX_COMMITTEE - 1]))


def _list_able(state: State, audit: Audit) -> list[PeerId]:
    suspect = state.find_member(audit.peer)
    if suspect is None or suspect.status is MemberStatus.EJECTED:
        return []
    return _select_others(state, _list_trainers(state.voters), suspect)


def has_jury(state: State, audit: Audit) -> bool:
    """Whether liars cannot convict an honest trainer, though all who may lie can do its work.

    They are a part of all voters, and only some of these may hold its tier. Where the judges are a
    sample, more of them lie at times than by their share.
    """
    judges, able = len(list_judges(state, audit)), len(_list_able(state, audit))
    liars = max_faulty(len(state.voters))
    return judges >= MIN_JUDGES and (compute_quorum(judges) > liars or 5 * liars <= 2 * able)


def require_audit(state: State, verdict: Verdict) -> Audit:
    """The audit that a verdict is about; Rejected unless one is still open."""
    audit = find_audit(state, verdict.peer, verdict.first_round)
    if audit is None:
        what = f"the work of {short_id(verdict.peer)} from round {verdict.first_round} on"
        raise Rejected(f"{what} was not drawn to be audited, or is settled, or too old")
    return audit


def is_of_use(state: State, judge: PeerId, verdict: Verdict) -> bool:
    """Whether a block or another judge may need this verdict."""
    audit = find_audit(state, verdict.peer, verdict.first_round)
    return audit is not None and judge in list_judges(state, audit)


def make_judgements(state: State, verdicts: Collection[Signed]) -> Iterator[Judge | EndProbation]:
    """The commands that these verdicts prove, one an audit."""
    for about in sorted({(one.message.peer, one.message.first_round) for one in verdicts}):
        audit = find_audit(state, *about)
        if audit is None:
            continue
        said = {
            one.sender: one
            for one in verdicts
            if (one.message.peer, one.message.first_round) == about
        }
        accusation = said.pop(audit.auditor, None)
        if accusation is None:
            continue
        if not accusation.message.is_failed:
            if audit.is_probation and audit.auditor in list_judges(state, audit):
                yield EndProbation(*about, accusation.signature)
            continue
        for is_failed in (True, False):
            judges = list_judges(state, audit).intersection(
                peer for peer, one in said.items() if one.message.is_failed is is_failed
            )
            signatures = (PeerSignature(one, said[one].signature) for one in sorted(judges))
            command = Judge(*about, accusation.signature, is_failed, tuple(signatures))
            if find_doubt(state, audit, command) is None:
                yield command


def find_doubt(state: State, audit: Audit, command: Judge) -> str | None:
    """Why so many verdicts settle nothing yet; None if they do.

    Guilty are those of whom a quorum of all judges says so. Cleared is who cannot be found guilty
    any more: more judges than may lie beside a guilty one say that it did its work.
    """
    if not has_jury(state, audit):
        return "too few can judge this work"
    count = len(list_judges(state, audit))
    guilty = compute_quorum(count) - 1  # the accusation is one
    needed = guilty if command.is_failed else count - guilty
    said = len(command.judges)
    return f"{said} of {needed} verdicts beside the accusation" if said < needed else None


# What follows


def apply_judge(state: State, command: Judge, verify: Verify) -> State:
    """Settle an accusation.

    A first failure costs what the trainer earned in this epoch: memory may fail once. The second
    ejects it. Whoever accuses falsely twice audits no more.
    """
    accusation = Verdict(command.peer, command.first_round, is_failed=True)
    audit = require_audit(state, accusation)
    doubt = find_doubt(state, audit, command)
    if doubt:
        raise Rejected(doubt)
    require_rising([one.peer for one in command.judges], "judges")
    if any(one.peer == audit.auditor for one in command.judges):
        raise Rejected(f"{short_id(audit.auditor)} accuses, and cannot judge as well")
    verdict = replace(accusation, is_failed=command.is_failed)
    said = [(audit.auditor, accusation, command.accusation)]
    said += [(one.peer, verdict, one.signature) for one in command.judges]
    judges = list_judges(state, audit)
    for peer, message, signature in said:
        if peer not in judges:
            raise Rejected(f"{short_id(peer)} does not judge {short_id(audit.peer)}'s work")
        require_signed(verify, state.genesis, peer, message, signature)
    settled = replace(
        state,
        audits=tuple(one for one in state.audits if one != audit),
        searches=tuple(one for one in state.searches if _follow(one, audit.peer) != audit),
    )
    if command.is_failed:
        return _punish(settled, audit.peer)
    return _note_false_accusation(settled, audit.auditor)


def apply_end_probation(state: State, command: EndProbation, verify: Verify) -> State:
    """End a trainer's probation on the passing verdict of the auditor that was drawn for it."""
    verdict = Verdict(command.peer, command.first_round, is_failed=False)
    audit = require_audit(state, verdict)
    if not audit.is_probation:
        raise Rejected(f"this audit of {short_id(audit.peer)} is not a probation audit")
    if audit.auditor not in list_judges(state, audit):
        raise Rejected(f"{short_id(audit.auditor)} no longer audits {short_id(audit.peer)}")
    require_signed(verify, state.genesis, audit.auditor, verdict, command.signature)
    passed = replace(require_account(state, audit.peer), has_passed_probation=True)
    return replace(
        state,
        accounts=state.accounts.updated({audit.peer: passed}),
        audits=tuple(other for other in state.audits if other.peer != audit.peer),
    )


def _punish(state: State, peer: PeerId) -> State:
    """Record a failed audit in the principal's account: a new delegate is no fresh start."""
    account = require_account(state, state.principal_of(peer))
    others = (audit for audit in state.audits if state.principal_of(audit.peer) != account.peer)
    settled = replace(state, audits=tuple(others))
    if account.failed_round is not None:
        return eject(settled, peer)
    failed = replace(account, failed_round=state.next_round, has_passed_probation=False)
    return forfeit(settled, failed)


def _note_false_accusation(state: State, peer: PeerId) -> State:
    account = require_account(state, state.principal_of(peer))
    noted = replace(account, false_accusations=account.false_accusations + 1)
    return replace(state, accounts=state.accounts.updated({account.peer: noted}))
