"""The work in a result that audits have not cleared, and how all outputs word it (pure).

A peer reviews the run whenever it saves weights, and emits the outcome as `WorkReviewed`. The
summary, the report and the model card all show `describe_unchecked` of that event.
"""

from collections.abc import Container, Iterator
from typing import NamedTuple

from psyche_p2p.common.events import AuditCoverage, DifferenceReported, Finding, WorkReviewed
from psyche_p2p.common.ids import PeerId, RoundIndex
from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.audits import find_clean_round
from psyche_p2p.coordinator.rewinds import is_rewinding
from psyche_p2p.observe.notices import advise_ban, advise_rollback
from psyche_p2p.observe.run_history import RunHistory
from psyche_p2p.wire import Phase
from psyche_p2p.wire.records import Account

_FAILURES: dict[Finding, str] = {
    "convicted": "was convicted of cheating",
    "failed": "failed an audit",
    "accused": "failed an audit according to another member",
    "scores": "published scores that differ from those of an auditor's teacher",
    "unexplained": "published work that differs from a replay with the same arithmetic",
}
_GAPS: dict[Finding, str] = {
    "no pass": "it has not passed an audit by enough other machines",
    "no last pass": "its last rounds are not known to have passed an audit",
}
_COVERAGES: dict[AuditCoverage, str] = {
    "off": "this run has no audits, so no update was recomputed",
    "alone": "only one machine trained, and no other has audited its work",
    "running": "the run is not finished, so its last audits are still to come",
    "missed": "the outcome of the last audits is unknown, because this machine missed them",
}


class Caveat(NamedTuple):
    """A sentence about work that audits have not cleared."""

    text: str
    is_failure: bool = False
    """True if an audit has failed; False if one is merely missing."""
    remedy: str = ""


def review_work(
    state: State, seen: RunHistory, without_last_pass: Container[PeerId] | None
) -> WorkReviewed:
    """List the trainers with work in the weights that audits have not cleared, largest first.

    `without_last_pass` is None if this peer was not there for the run's last audits.
    """
    # The first count is since the run's start, and a rollback subtracts what it undoes.
    trainers = [account for account in state.accounts if account.samples_since]
    trainers.sort(key=lambda account: -account.samples_since[0])
    coverage = _find_coverage(state, trainers, has_seen_end=without_last_pass is not None)
    named: list[Account] = []
    findings: list[Finding] = []
    for account in trainers:
        if account.failed_round is not None:
            findings.append("convicted")
        elif account.peer in seen.failed_audits:
            findings.append("failed")
        elif account.peer in seen.accusations:
            findings.append("accused")
        elif reports := _list_reports(seen, account.peer):
            findings.append("scores" if reports[0].kind == "scores" else "unexplained")
        elif coverage in ("off", "alone"):
            continue
        elif not account.has_passed_audits:
            findings.append("no pass")
        # Passes never expire, so only its last audit shows that a trainer is still honest.
        elif coverage == "complete" and account.peer in (without_last_pass or ()):
            findings.append("no last pass")
        else:
            continue
        named.append(account)
    total = state.trained_samples
    if is_rewinding(state):  # until it is final, the counts and perhaps our weights are the old
        total = sum(account.samples_since[0] for account in trainers)
    return WorkReviewed(
        coverage,
        peers=tuple(account.peer for account in named),
        names=tuple(account.name for account in named),
        shares=tuple(account.samples_since[0] / total for account in named),
        findings=tuple(findings),
        remedies=tuple(_advise(state, seen, account) for account in named),
    )


def _list_reports(seen: RunHistory, peer: PeerId) -> list[DifferenceReported]:
    """Return the reports that name a trainer. A small difference is no pass, which names it too."""
    return [
        each for each in seen.differences.values() if each.peer == peer and each.kind != "small"
    ]


def _find_coverage(state: State, trainers: list[Account], *, has_seen_end: bool) -> AuditCoverage:
    if not state.rules.audit_permille:
        return "off"
    if len(trainers) == 1 and not trainers[0].passed_rounds:
        return "alone"
    if state.phase is not Phase.FINISHED:
        return "running"
    return "complete" if has_seen_end else "missed"


def _advise(state: State, seen: RunHistory, account: Account) -> str:
    """Return how the owner undoes the work of a trainer that failed an audit; empty otherwise."""
    peer = account.peer
    known = [account.failed_round, seen.accusations.get(peer)]
    if peer in seen.failed_audits:
        known.append(seen.failed_audits[peer].round)
    known += (report.round for report in _list_reports(seen, peer))
    failed_round = min((index for index in known if index is not None), default=None)
    is_dealt_with = account.is_banned and account.failed_round is not None
    if failed_round is None or is_dealt_with or state.rules.owner is None:
        return ""
    if state.phase is not Phase.FINISHED:
        return f"to undo it, the owner runs: {advise_ban(peer, failed_round)}"
    # A finished run takes no rollback, and its members follow the owner into a successor.
    clean_round = find_clean_round(state, peer, RoundIndex(failed_round))
    rollback = advise_rollback(clean_round or 0, is_finished=True)
    ban = f"psyche-peer run ban {peer}"
    return f"to undo it, the owner runs: {rollback}; and as soon as that has begun: {ban}"


def describe_unchecked(seen: RunHistory) -> Iterator[Caveat]:
    """Yield what the newest review has found; nothing if audits have cleared all trainers."""
    if (review := seen.review) is None:
        return
    gaps: dict[Finding, list[str]] = {}
    rows = zip(review.peers, review.shares, review.findings, review.remedies, strict=False)
    for peer, share, finding, remedy in rows:
        trainer = f"{seen.name_of(peer)} ({share:.1%} of the samples)"
        if finding in _FAILURES:
            text = f"{trainer} {_FAILURES[finding]}, and that work is in the run's weights"
            if authors := [
                each.auditor for each in _list_reports(seen, peer) if each.kind == finding
            ]:
                text += f". This was reported by {', '.join(map(seen.name_of, authors))}"
            yield Caveat(text, is_failure=True, remedy=remedy)
        else:
            gaps.setdefault(finding, []).append(trainer)
    for finding, trainers in gaps.items():
        yield Caveat(f"the weights include the work of {', '.join(trainers)}, but {_GAPS[finding]}")
    if review.coverage in _COVERAGES:
        yield Caveat(_COVERAGES[review.coverage])
