"""Audits: drawing rounds to re-execute, selecting juries, and applying their verdicts.

An honest update is a function of the log, so any peer that followed the run can replay its round.
The rounds are drawn from each audit interval after its work is done (docs/reference/protocol.md,
"Audits"). The auditor's verdict decides what follows:

- It passes the work: the audit is clean.
- It accuses: a jury re-executes the same work, and only a quorum of it convicts.
- It replayed nothing that would show a cheat: the audit is closed, and is not clean.
- It could not re-execute the work: the audit goes to the next voter.
- It stays silent until the audit expires: another voter audits the trainer's newest interval.

A trial reverses the burden of proof. The interval of a new key, or of a trainer that its limit
holds back, is always audited. Only a clean audit lets the key's updates into the model, or raises
the limit.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace

from psyche_p2p.coordinator.auditors import AUDIT_INTERVALS, appoint, record_batches, with_pause
from psyche_p2p.coordinator.membership import eject, forfeit, list_keys, with_members
from psyche_p2p.coordinator.state.budget import is_spent
from psyche_p2p.coordinator.state.committee import MAX_COMMITTEE, rank
from psyche_p2p.coordinator.state.quorum import compute_quorum, max_faulty
from psyche_p2p.coordinator.state.replicated import State
from psyche_p2p.coordinator.state.require import require_account, require_rising
from psyche_p2p.coordinator.state.rules import Rules
from psyche_p2p.coordinator.state.signed import Signed, Verify, require_signed
from psyche_p2p.errors import Rejected
from psyche_p2p.hashing import hash_parts
from psyche_p2p.ids import PeerId, RoundIndex, Tier, short_id
from psyche_p2p.wire.commands import JuryVerdict, PeerSignature, RecordVerdict
from psyche_p2p.wire.messages import AuditOutcome, Phase, Role, Verdict
from psyche_p2p.wire.records import WHOLE_PERMILLE, Audit, Member

MIN_JUDGES = 4
"""Smallest jury that tolerates a Byzantine judge; a smaller one settles nothing in the log."""
MAX_FALSE_ACCUSATIONS = 2
THOROUGH_REPLAYS = 4
"""The fewest replays of a trial or of a suspect's audit: work that is half false passes 1 in 26."""
_AWAITED_ROUNDS = 8
"""Rounds that a run's end waits per replay: two audits and their juries, each at half speed."""


# Sampling audits and auditors


def draw_audits(state: State) -> State:
    """Sample an interval's audits when the round after it closes; call after every closed round.

    This block's seed was unpredictable until the interval's last round had closed.
    """
    last = state.closed_count - 1
    is_new_interval = _find_interval(state, last) == last
    if is_new_interval and last > state.epoch_since_round:
        state = draw_interval(state, last)
    return record_batches(state, is_new_interval=is_new_interval)


def draw_interval(state: State, end: int) -> State:
    """Sample the audits of the interval that ends before round `end`, and tend the open ones.

    Rounds wait for the busiest auditor, so one random value decides for all trainers. Those that
    have left are included, or a cheater could leave to evade its audit.
    """
    first, oldest = _find_interval(state, end - 1), end - count_open_rounds(state.rules)
    expired = [audit for audit in state.audits if audit.first_round < oldest]
    state = replace(state, audits=tuple(a for a in state.audits if a.first_round >= oldest))
    silent = {a.peer: (a.auditor,) for a in expired if a.auditor not in a.declined}
    for audit in state.audits:
        silent.pop(audit.peer, None)  # or unanswered audits would multiply
        if all(member.peer != audit.auditor for member in _list_candidates(state, audit)):
            state = _hand_over(state, audit)
    sampled = []
    for member in state.members:
        peer = member.peer
        least = THOROUGH_REPLAYS if is_suspect(state, peer) else int(peer in silent)
        audit = _order_audit(state, member, first, end, least)
        is_exempt = state.is_on_probation(peer) or find_audit(state, peer, first) is not None
        if member.largest_batch and audit.replays and not is_exempt:
            sampled.append(replace(audit, declined=silent.get(peer, ())))
    return _add_audits(state, sampled)


def draw_trials(state: State) -> State:
    """Order an audit of each trial interval that the round just settled has completed.

    An interval also ends with its epoch. One with too few updates proves too little and is dropped.
    """
    worked, end = [member for member in state.members if member.trial_rounds], state.closed_count
    if not worked or (end % state.rules.audit_interval_rounds and state.open_rounds):
        return state
    first, trials = _find_interval(state, end - 1), []
    for member in worked:
        share, account = (
            member.trial_permille // member.trial_rounds,
            state.find_account(member.peer),
        )
        proves_more = state.is_trusted(member.peer) and account and share > account.proven_permille
        is_due = proves_more or state.is_on_probation(member.peer)
        if is_due and member.trial_rounds >= state.rules.min_trial_rounds:
            audit = _order_audit(state, member, first, end, THOROUGH_REPLAYS)
            trials.append(replace(audit, is_trial=True, share_permille=share))
    reset = {member.peer: replace(member, trial_rounds=0, trial_permille=0) for member in worked}
    return _add_audits(with_members(state, reset), trials if state.rules.audit_permille else [])


def _find_interval(state: State, index: int) -> RoundIndex:
    """Return the first round of the interval that holds this round of the current epoch."""
    start = index - index % state.rules.audit_interval_rounds
    return RoundIndex(max(start, state.epoch_since_round))


def _order_audit(state: State, member: Member, first: RoundIndex, end: int, least: int) -> Audit:
    """Describe an interval's audit; the trainer stands in for its auditor.

    It replays the audit fraction of the rounds, rounded up or down at random, or `least` of them.
    """
    peer, tier, rounds = member.peer, member.join.tier, end - first
    chance = int.from_bytes(hash_parts("audit", state.seed)[:8], "little") % WHOLE_PERMILLE
    drawn = (state.rules.audit_permille * rounds + chance) // WHOLE_PERMILLE
    replays = min(rounds, max(drawn, least))
    return Audit(peer, peer, first, rounds, replays, state.seed, tier, member.largest_batch)


def select_replays(audit: Audit, worked: Iterable[RoundIndex]) -> list[RoundIndex]:
    """Select the rounds to replay from the interval's rounds that have the trainer's work."""

    def draw(index: RoundIndex) -> bytes:
        return hash_parts("replay", audit.seed, audit.peer.encode(), index.to_bytes(8, "little"))

    return sorted(sorted(worked, key=draw)[: audit.replays])


def _add_audits(state: State, audits: Iterable[Audit]) -> State:
    """Open these audits, but for intervals begun before a conviction: one fault counts once."""
    for audit in sorted(audits, key=lambda audit: -audit.samples):  # pauses are scarce
        account = state.find_account(state.principal_of(audit.peer))
        is_forgiven = account is not None and audit.first_round < (account.failed_round or 0)
        chosen = None if is_forgiven else appoint(state, _list_candidates(state, audit), audit)
        if chosen is not None:
            opened = replace(audit, auditor=chosen.auditor.peer, replays=chosen.replays)
            state = replace(with_pause(state, chosen), audits=(*state.audits, opened))
    return state


def _hand_over(state: State, audit: Audit) -> State:
    """Give an open audit to its next candidate, if there is one now."""
    chosen = appoint(state, _list_candidates(state, audit), audit)
    if chosen is None:
        return state
    return _replace_audit(with_pause(state, chosen), replace(audit, auditor=chosen.auditor.peer))


def _list_candidates(state: State, audit: Audit) -> Iterator[Member]:
    """Yield an audit's possible auditors, as they follow its trainer in a random ring."""
    ring = rank({audit.peer, *(member.peer for member in state.members)}, audit.seed, "audit")
    able = set(_list_able(state, audit.peer, audit.tier)).difference(audit.declined)
    auditors = {member.peer: member for member in _list_auditors(state) if member.peer in able}
    place = ring.index(audit.peer)
    return (auditors[peer] for peer in ring[place:] + ring[:place] if peer in auditors)


def has_auditor(state: State, member: Member) -> bool:
    """Return True if some voter can audit this trainer. Without one its probation never ends."""
    able = _list_able(state, member.peer, member.join.tier)
    return state.rules.audit_permille > 0 and any(a.peer in able for a in _list_auditors(state))


def is_suspect(state: State, peer: PeerId) -> bool:
    """Return True if every interval of this trainer is audited, until one passes."""
    account = state.find_account(peer)
    return account is not None and account.is_suspect


def _list_auditors(state: State) -> Iterator[Member]:
    for voter in state.voters:
        account = state.find_account(state.principal_of(voter.peer))
        if account is None or account.false_accusations < MAX_FALSE_ACCUSATIONS:
            yield voter


def _list_able(state: State, peer: PeerId, tier: Tier) -> list[PeerId]:
    """Return the voters that can replay work at this tier, and do not share a peer's principal."""
    account, principal = state.find_account(peer), state.principal_of(peer)
    return [
        voter.peer
        for voter in (() if account is None or account.is_banned else state.voters)
        if Role.TRAINER in voter.join.roles
        and voter.join.tier <= tier
        and state.principal_of(voter.peer) != principal
    ]


def count_open_rounds(rules: Rules) -> int:
    """Return the age of an interval's first round up to which its audits survive a draw."""
    return AUDIT_INTERVALS * rules.audit_interval_rounds


def is_awaiting_audits(state: State) -> bool:
    """Return True while the run's end waits for an audit that could lead to a conviction."""
    return _count_awaited_replays(state) > 0


def _count_awaited_replays(state: State) -> int:
    """Return the replays of the longest audit that the run's end waits for."""
    is_last = state.phase is Phase.COOLDOWN and is_spent(state)
    served = (audit for audit in state.audits if is_last and audit.auditor not in audit.declined)
    return max((audit.replays for audit in served if has_jury(state, audit)), default=0)


def compute_cooldown_ms(state: State) -> int:
    """Return the cooldown's least duration; at the run's end it has time for open audits."""
    rounds = min(_AWAITED_ROUNDS * _count_awaited_replays(state), count_open_rounds(state.rules))
    return state.rules.cooldown_ms + rounds * state.usual_round_ms


def count_past_rounds(rules: Rules) -> int:
    """Return how many rounds of history a trainer needs for audits."""
    return count_open_rounds(rules) + rules.audit_interval_rounds if rules.audit_permille else 0


# Verdicts


def find_audit(state: State, peer: PeerId, first_round: RoundIndex) -> Audit | None:
    """Return the open audit of a peer's rounds from `first_round`, or None."""
    return next((a for a in state.audits if (a.peer, a.first_round) == (peer, first_round)), None)


def list_judges(state: State, audit: Audit) -> frozenset[PeerId]:
    """Return an audit's jury: the auditor and a sample of the voters that can re-execute it.

    A jury too small to convict still judges: each judge shows its finding to its operator.
    """
    able = _list_able(state, audit.peer, audit.tier)
    if audit.auditor not in able:
        return frozenset()
    others = rank((peer for peer in able if peer != audit.auditor), audit.seed, "judge")
    return frozenset((audit.auditor, *others[: MAX_COMMITTEE - 1]))


def has_jury(state: State, audit: Audit) -> bool:
    """Return True if Byzantine judges cannot convict an honest trainer.

    All f Byzantine voters may be among the few that hold the trainer's tier. And where the jury is
    a sample, it may by chance contain more than their share of them.
    """
    judges, able = len(list_judges(state, audit)), len(_list_able(state, audit.peer, audit.tier))
    faulty = max_faulty(len(state.voters))
    return judges >= MIN_JUDGES and (compute_quorum(judges) > faulty or 5 * faulty <= 2 * able)


def is_of_use(state: State, judge: PeerId, verdict: Verdict) -> bool:
    """Return True if this verdict comes from a judge of an open audit that has not declined it."""
    audit = find_audit(state, verdict.peer, verdict.first_round)
    return audit is not None and judge in list_judges(state, audit).difference(audit.declined)


def make_judgements(state: State, verdicts: Collection[Signed]) -> Iterator[JuryVerdict]:
    """Yield the commands that settle the accusations among these verdicts."""
    for accusation in verdicts:
        said = accusation.message
        is_failed = said.outcome is AuditOutcome.FAIL
        audit = find_audit(state, said.peer, said.first_round) if is_failed else None
        if audit is None or (accusation.sender, said) != (audit.auditor, _say(audit, True)):
            continue
        others = list_judges(state, audit) - {audit.auditor}
        for is_failed in (True, False):
            agreeing = {
                s.sender: s.signature for s in verdicts if s.message == _say(audit, is_failed)
            }
            judges = tuple(PeerSignature(p, agreeing[p]) for p in sorted(others & agreeing.keys()))
            if has_jury(state, audit) and len(judges) >= _count_needed(state, audit, is_failed):
                yield JuryVerdict(
                    audit.peer, audit.first_round, accusation.signature, is_failed, judges
                )


def _say(audit: Audit, is_failed: bool) -> Verdict:
    outcome = AuditOutcome.FAIL if is_failed else AuditOutcome.PASS
    return Verdict(audit.peer, audit.first_round, outcome)


def _count_needed(state: State, audit: Audit, is_failed: bool) -> int:
    """Return how many verdicts, besides the accusation, convict, or make a quorum impossible."""
    if is_failed:
        return _count_quorum(state, audit, len(audit.declined)) - 1
    judges = len(list_judges(state, audit))
    return judges - compute_quorum(judges) + 1


def _count_quorum(state: State, audit: Audit, absent: int) -> int:
    """Return the quorum of a jury without its absent judges, which never shrinks to f."""
    judges, faulty = len(list_judges(state, audit)), max_faulty(len(state.voters))
    remaining = compute_quorum(max(MIN_JUDGES, judges - absent))
    return min(compute_quorum(judges), max(remaining, faulty + 1))


def _require_verdict(
    state: State, judge: PeerId, verdict: Verdict, signature: bytes, verify: Verify
) -> None:
    if not is_of_use(state, judge, verdict):
        raise Rejected(f"{short_id(judge)} does not judge {short_id(verdict.peer)}'s work")
    require_signed(verify, state.genesis, judge, verdict, signature)


def _require_audit(state: State, peer: PeerId, first: RoundIndex) -> Audit:
    audit = find_audit(state, peer, first)
    if audit is None:
        what = f"the work of {short_id(peer)} from round {first} on"
        raise Rejected(f"{what} has no open audit: it was not sampled, is settled, or expired")
    return audit


# Consequences


def apply_jury_verdict(state: State, command: JuryVerdict, verify: Verify) -> State:
    """Settle an accusation by its jury's verdict. An auditor refuted twice audits no more."""
    audit = _require_audit(state, command.peer, command.first_round)
    if not has_jury(state, audit):
        raise Rejected("too few voters can judge this audit")
    given, needed = len(command.judges), _count_needed(state, audit, command.is_failed)
    if given < needed:
        raise Rejected(f"{given} of {needed} verdicts in addition to the accusation")
    require_rising([judge.peer for judge in command.judges], "judges")
    if any(judge.peer == audit.auditor for judge in command.judges):
        raise Rejected(f"{short_id(audit.auditor)} accuses, and cannot judge as well")
    _require_verdict(state, audit.auditor, _say(audit, True), command.accusation, verify)
    for judge in command.judges:
        _require_verdict(state, judge.peer, _say(audit, command.is_failed), judge.signature, verify)
    if command.is_failed:
        return convict(state, audit.peer)
    accuser = require_account(state, state.principal_of(audit.auditor))
    refuted = replace(accuser, false_accusations=accuser.false_accusations + 1)
    state = replace(state, accounts=state.accounts.updated({accuser.peer: refuted}))
    return _pass(state, audit)


def apply_record_verdict(state: State, command: RecordVerdict, verify: Verify) -> State:
    """Record that the auditor closes an audit, or that it or a judge could not re-execute the work.

    Work that a quorum finds unauditable costs its trainer points and weight. That is no conviction:
    a crash can cause it.
    """
    judge, verdict = command.judge, command.verdict
    audit = _require_audit(state, verdict.peer, verdict.first_round)
    is_final = verdict.outcome in (AuditOutcome.PASS, AuditOutcome.INCONCLUSIVE)
    if verdict.outcome is AuditOutcome.FAIL or (is_final and judge != audit.auditor):
        raise Rejected("this verdict counts only as part of a jury's")
    _require_verdict(state, judge, verdict, command.signature, verify)
    if is_final:
        return _pass(state, audit) if verdict.outcome is AuditOutcome.PASS else _close(state, audit)
    blames = audit.unauditable_count + (verdict.outcome is AuditOutcome.UNAUDITABLE)
    audit = replace(audit, declined=(*audit.declined, judge), unauditable_count=blames)
    if has_jury(state, audit) and blames >= _count_quorum(
        state, audit, len(audit.declined) - blames
    ):
        return _demote(_close(state, audit), audit.peer)
    state = _replace_audit(state, audit)
    return _hand_over(state, audit) if judge == audit.auditor else state


def _pass(state: State, audit: Audit) -> State:
    """Close an audit whose rounds were reproduced; a trial ends and proves its share."""
    state, account = _close(state, audit), require_account(state, audit.peer)
    passed = replace(
        account,
        is_suspect=False,
        has_passed_probation=account.has_passed_probation or audit.is_trial,
        proven_permille=max(account.proven_permille, audit.share_permille),
    )
    return replace(state, accounts=state.accounts.updated({audit.peer: passed}))


def convict(state: State, peer: PeerId) -> State:
    """Record a failed audit in the principal's account: a new delegate is no fresh start.

    Hardware may fail once, so only the second conviction ejects. Its updates stay in the weights.
    """
    account = require_account(state, state.principal_of(peer))
    others = (audit for audit in state.audits if state.principal_of(audit.peer) != account.peer)
    state = replace(state, audits=tuple(others))
    if account.failed_round is not None:
        return eject(state, peer)
    failed = replace(account, failed_round=state.next_round, has_passed_probation=False)
    return _demote(replace(state, accounts=state.accounts.updated({account.peer: failed})), peer)


def _demote(state: State, peer: PeerId) -> State:
    """Forfeit a member's pending points, and make its keys unproven suspects."""
    state = forfeit(state, require_account(state, state.principal_of(peer)))
    accounts = map(state.find_account, list_keys(state, state.principal_of(peer)))
    suspects = {a.peer: replace(a, proven_permille=0, is_suspect=True) for a in accounts if a}
    return replace(state, accounts=state.accounts.updated(suspects))


def _close(state: State, audit: Audit) -> State:
    closed = find_audit(state, audit.peer, audit.first_round)
    return replace(state, audits=tuple(other for other in state.audits if other != closed))


def _replace_audit(state: State, audit: Audit) -> State:
    return replace(state, audits=(*_close(state, audit).audits, audit))
