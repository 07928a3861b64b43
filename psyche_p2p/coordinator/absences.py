"""Absent voters: a voter loses its vote once a quorum has found it gone for a minute.

Rounds may take an hour, and machines that fall asleep one after another during a round would add up
to a halt. So this rule needs no round. Each voter signs what its failure detector has found, and
the log counts the signatures. Only a quorum can shrink the voters, so at most one side of a
partition does.

An absent member keeps its open slots, and gets no new ones. Its next join gives it its vote back
(`membership.py`), and work (`assignment.py`).
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import replace

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import PeerId, short_id
from psyche_p2p.coordinator.membership import with_members
from psyche_p2p.coordinator.state.committee import find_decider
from psyche_p2p.coordinator.state.faults import compute_quorum
from psyche_p2p.coordinator.state.replicated import State
from psyche_p2p.coordinator.state.require import is_indispensable, require_rising
from psyche_p2p.coordinator.state.rules import JOIN_AHEAD_MS, MAX_COMMITTEE
from psyche_p2p.coordinator.state.signed import Signed, Verify, require_signed
from psyche_p2p.wire.commands import DatedSignature, RecordAbsence
from psyche_p2p.wire.messages import Absence, Phase

ABSENT_AFTER_MS = 60_000
"""The time for which a voter must have been gone. It outlasts a change of network or address."""
ABSENCE_LIFE_MS = 30_000
"""The time for which an `Absence` counts. Attackers must not collect one in each short outage."""


def apply_record_absence(state: State, command: RecordAbsence, verify: Verify) -> State:
    """Take the vote of a peer that a quorum of the voters has found gone."""
    voters = {voter.peer: voter for voter in state.voters}
    require_rising([report.peer for report in command.reports], "reporting voters")
    needed = _count_needed_reports(state)
    if len(command.reports) < needed:
        raise Rejected(f"{len(command.reports)} of {needed} voters have found this peer gone")
    for report in command.reports:
        absence = Absence(command.peer, report.time_ms)
        if report.peer not in voters:
            raise Rejected(f"{short_id(report.peer)} has no vote")
        fault = find_absence_fault(state, absence)
        if fault is not None:
            raise Rejected(fault)
        require_signed(verify, state.genesis, report.peer, absence, report.signature)
    absent = replace(voters[command.peer], has_voting_rights=False)
    return with_members(state, {command.peer: absent})


def _count_needed_reports(state: State) -> int:
    """Return the voters' quorum, but no more signatures than fit in a block."""
    return min(compute_quorum(len(state.voters)), MAX_COMMITTEE)


def find_absence_fault(state: State, absence: Absence) -> str | None:
    """Return why this statement does not count at the state's time, or None if it does."""
    peer = absence.peer
    if state.phase is Phase.FINISHED or find_decider(state) is not None:
        return "this run waits for no quorum"
    account = state.find_account(peer)
    if account is None or not state.is_voter(peer):
        return f"{short_id(peer)} is not a voter"
    if is_indispensable(state, peer):
        return f"{short_id(peer)} is the last voter that has not been dropped"
    if not state.time_ms - ABSENCE_LIFE_MS <= absence.time_ms <= state.time_ms + JOIN_AHEAD_MS:
        return "the statement has expired, or is dated in the future"
    # Otherwise the statements that took a vote could take it again after its owner's return.
    if absence.time_ms < account.nonce + ABSENT_AFTER_MS:
        return f"{short_id(peer)} has joined within the last minute"
    return None


def make_absence_records(state: State, absences: Iterable[Signed]) -> Iterator[RecordAbsence]:
    """Yield a command for each peer that a quorum reports, given each voter's latest statements."""
    reports = defaultdict[PeerId, list[DatedSignature]](list)
    for signed in sorted(absences, key=lambda signed: signed.sender):
        absence: Absence = signed.message
        if state.is_voter(signed.sender) and find_absence_fault(state, absence) is None:
            report = DatedSignature(signed.sender, absence.time_ms, signed.signature)
            reports[absence.peer].append(report)
    for peer in sorted(reports):
        needed = _count_needed_reports(state)
        if len(reports[peer]) >= needed:
            yield RecordAbsence(peer, tuple(reports[peer][:needed]))
