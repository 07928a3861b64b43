"""Audits: whose work somebody does again, who judges an accusation, and what follows from it.

What an honest trainer says follows from the log, window after window of its memory, so that anybody
who was there can do its work again. Whose is done again is drawn after the work (docs/protocol.md,
"Audits"). An accusation proves nothing by itself: others repeat the same work, and only a quorum of
all who can proves it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace

from psyche_p2p.coordinator.committee import MAX_COMMITTEE, rank
from psyche_p2p.coordinator.membership import eject, forfeit
from psyche_p2p.coordinator.quorum import compute_quorum, tolerated_liars
from psyche_p2p.coordinator.require import require_account, require_rising
from psyche_p2p.coordinator.rules import Rules
from psyche_p2p.coordinator.signed import Signed, Verify, require_signed
from psyche_p2p.coordinator.state import State
from psyche_p2p.errors import Rejected
from psyche_p2p.hashing import hash_parts
from psyche_p2p.ids import PeerId, RoundIndex, short_id
from psyche_p2p.wire.commands import Judge, PeerSignature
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
    window, last = state.rules.memory_rounds, state.closed_count - 1
    if last % window or last <= state.epoch_since_round:
        return state
    first = RoundIndex(max(last - window, state.epoch_since_round))
    oldest = last - AUDIT_WINDOWS * window
    trusted = [one for one in _list_trainers(state.voters) if not _is_distrusted(state, one)]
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
    circle = rank((one.peer for one in state.members), state.seed, "audit")
    for member in _list_auditable(state):
        able = set(_select_others(state, trusted, member))
        if able and chance % _ALWAYS < _count_chances(state, member, first):
            place = circle.index(member.peer)
            auditor = next(one for one in circle[place:] + circle[:place] if one in able)
            yield Audit(member.peer, auditor, first, rounds, state.seed)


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
    share, window = state.rules.audit_permille, state.rules.memory_rounds
    account = state.find_account(state.principal_of(member.peer))
    if share and account is not None and account.failed_round is not None:
        return _ALWAYS if first >= account.failed_round else 0
    chances = 2 * share * window // ((window - 1).bit_length() + 2)
    return chances if member.has_vote else 2 * chances


def _list_auditable(state: State) -> list[Member]:
    """Also who left or was dropped since: or a liar would go whenever somebody is drawn."""
    return [one for one in _list_trainers(state.members) if one.status is not MemberStatus.EJECTED]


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
    return (AUDIT_WINDOWS + 1) * rules.memory_rounds if rules.audit_permille > 0 else 0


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
    liars = tolerated_liars(len(state.voters))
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


def make_judgements(state: State, verdicts: Collection[Signed]) -> Iterator[Judge]:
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
        if accusation is None or not accusation.message.is_other_work:
            continue
        for is_other_work in (True, False):
            judges = list_judges(state, audit).intersection(
                peer for peer, one in said.items() if one.message.is_other_work is is_other_work
            )
            signatures = (PeerSignature(one, said[one].signature) for one in sorted(judges))
            command = Judge(*about, accusation.signature, is_other_work, tuple(signatures))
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
    needed = guilty if command.is_other_work else count - guilty
    said = len(command.judges)
    return f"{said} of {needed} verdicts beside the accusation" if said < needed else None


# What follows


def apply_judge(state: State, command: Judge, verify: Verify) -> State:
    """Settle an accusation.

    A first failure costs what the trainer earned in this epoch: memory may fail once. The second
    ejects it. Whoever accuses falsely twice audits no more.
    """
    accusation = Verdict(command.peer, command.first_round, is_other_work=True)
    audit = require_audit(state, accusation)
    doubt = find_doubt(state, audit, command)
    if doubt:
        raise Rejected(doubt)
    require_rising([one.peer for one in command.judges], "judges")
    if any(one.peer == audit.auditor for one in command.judges):
        raise Rejected(f"{short_id(audit.auditor)} accuses, and cannot judge as well")
    verdict = replace(accusation, is_other_work=command.is_other_work)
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
    if command.is_other_work:
        return _punish(settled, audit.peer)
    return _note_false_accusation(settled, audit.auditor)


def _punish(state: State, peer: PeerId) -> State:
    """Record a failed audit in the principal's account: a new delegate is no fresh start."""
    account = require_account(state, state.principal_of(peer))
    others = (audit for audit in state.audits if state.principal_of(audit.peer) != account.peer)
    settled = replace(state, audits=tuple(others))
    if account.failed_round is not None:
        return eject(settled, peer)
    return forfeit(settled, replace(account, failed_round=state.next_round))


def _note_false_accusation(state: State, peer: PeerId) -> State:
    account = require_account(state, state.principal_of(peer))
    noted = replace(account, false_accusations=account.false_accusations + 1)
    return replace(state, accounts=state.accounts.updated({account.peer: noted}))
