"""The report of `psyche-peer run status`, as JSON values and as tables."""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping, Sequence
from dataclasses import asdict, fields
from typing import Any

from psyche_p2p.cli.terminal import Sheet
from psyche_p2p.config import RunConfig
from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.audits import list_unaudited
from psyche_p2p.coordinator.state.payouts import count_points, get_paid_epoch
from psyche_p2p.events import RunFound, Stalled
from psyche_p2p.ids import Height, PeerId, short_id
from psyche_p2p.node.reporting import run_event
from psyche_p2p.node.stalls import MOVING
from psyche_p2p.observe.run_history import Curve, Point, RunHistory
from psyche_p2p.observe.summary import describe_figures, describe_setup
from psyche_p2p.text import make_printable
from psyche_p2p.wire.messages import Join
from psyche_p2p.wire.records import MemberStatus
from psyche_p2p.wire.requests import LossReport

_NOT_BEGUN = "NOT_BEGUN"


def report_run(
    config: RunConfig,
    state: State | None,
    heights: Mapping[PeerId, Height],
    losses: Sequence[LossReport] = (),
    stall: Stalled = MOVING,
) -> dict[str, Any]:
    """Build a run's status report. `state` is None before genesis."""
    report: dict[str, Any] = {
        **asdict(run_event(config)),
        "owner": config.run.owner,
        "phase": _NOT_BEGUN,
        "standstill": "no peer that answers has the founder's genesis",
        "remedy": None,
        "answered": dict(sorted(heights.items())),
        "members": [],
        "losses": [asdict(loss) for loss in losses],
    }
    if state is not None:
        report |= _report_state(state, stall)
    return report


def _report_state(state: State, stall: Stalled) -> dict[str, Any]:
    return {
        "phase": state.phase.name,
        "standstill": stall.cause or None,
        "remedy": stall.remedy or None,
        "is_pause_pending": state.is_pause_pending,
        "height": state.height,
        "block_hash": state.block_hash.hex(),
        "epoch": state.epoch,
        "round": state.closed_count,
        "tokens": state.trained_tokens,
        "total_tokens": state.rules.total_tokens,
        "learning_rate": state.rules.schedule.learning_rate,
        "amendments": [asdict(amendment) for amendment in state.amendments],
        "bits": state.sizing.bits,
        "growth": state.sizing.growth,
        "param_round": state.param_round,
        "param_root": state.param_root.hex(),
        "paid_until_epoch": get_paid_epoch(state),
        "points_issued": state.points_issued,
        "accusations": [
            {"peer": a.verdict.peer, "round": a.verdict.round, "signers": a.signers}
            for a in state.accusations
        ],
        "rewind_points": [point.round for point in state.rewind_points if point.param_roots],
        "rewinds": [asdict(rewind) for rewind in state.rewinds],
        "rewind_target": state.rewind_target,
        "members": _members(state),
    }


def _members(state: State) -> list[dict[str, Any]]:
    """List current, waiting and former members, sorted by descending points."""
    joins: dict[PeerId, tuple[Join, str]] = {}
    for label, waiting in (("waiting", state.applicants), ("entering", state.entrants)):
        joins |= {applicant.peer: (applicant.join, label) for applicant in waiting}
    for member in state.members:
        if member.status is MemberStatus.ACTIVE or member.peer not in joins:
            joins[member.peer] = (member.join, member.status.name.lower())
    accounts = {account.peer: account for account in state.accounts}
    voters = frozenset(state.rules.authorities or (voter.peer for voter in state.voters))
    rows, points, unaudited = [], count_points(state), list_unaudited(state)
    for peer in joins.keys() | accounts.keys() | points.keys():
        join, status = joins.get(peer, (None, "gone"))
        account = accounts.get(peer)
        is_banned = account is not None and account.is_banned
        rows.append(
            {
                "peer": peer,
                "name": join.name if join else account.name if account else "",
                "status": "ejected" if is_banned else status,
                "has_voting_rights": peer in voters,
                "delegate_of": None if account is None else account.principal,
                "tier": None if join is None else join.tier,
                "roles": [] if join is None else [role.name.lower() for role in join.roles],
                "points": points[peer],
                "vested_points": points[peer] - (account.unvested_points if account else 0),
                "audit": _describe_audit(state, peer, unaudited),
            }
        )
    return sorted(rows, key=lambda row: (-row["points"], row["peer"]))


def _describe_audit(state: State, peer: PeerId, unaudited: Container[PeerId]) -> str:
    account = state.find_account(peer)
    if peer in state.rules.teachers:
        return "trusted teacher"
    if account is not None and account.failed_round is not None:
        return "fail"
    if account is not None and account.is_proven:
        return "pass"
    return "not audited" if peer in unaudited else ""


def run_sheets(report: Mapping[str, Any]) -> list[Sheet]:
    """Format a status report as tables."""
    title = f"run {report['name']} ({report['run_id'][:16]})"
    return [Sheet(title, ("", ""), tuple(_facts(report))), _member_sheet(report)]


def _facts(report: Mapping[str, Any]) -> list[tuple[str, str]]:
    phase = report["phase"]
    if report.get("is_pause_pending"):
        phase += ", to be paused"
    seen = _as_history(report)
    facts = [(fact.label, make_printable(fact.value)) for fact in describe_setup(seen)]
    facts.append(("phase", phase))
    if report["standstill"]:
        facts.append(("stalled", "; ".join(filter(None, (report["standstill"], report["remedy"])))))
    if report["phase"] != _NOT_BEGUN:
        facts += [
            ("epoch", str(report["epoch"])),
            ("rounds settled", str(report["round"])),
            ("tokens trained", f"{report['tokens']:,} of {report['total_tokens']:,}"),
            ("update size", f"about {report['bits']} bits a parameter"),
            ("height", f"{report['height']}, every certificate checked"),
            ("param root", f"{report['param_root']} after {report['param_round']} rounds"),
        ]
    facts += [("amended", describe_amendment(entry)) for entry in report.get("amendments", ())]
    if report.get("paid_until_epoch"):
        facts.append(("paid", f"up to epoch {report['paid_until_epoch']}, says the owner"))
    facts += _describe_rewinds(report)
    if report.get("growth", 1) > 1:
        facts.append(("round size", f"{report['growth']} times the configured size, to wait less"))
    for figure in describe_figures(seen):  # consensus does not verify these
        facts.append((figure.label, f"{figure.value} {figure.note}, as reported"))
    answered = ", ".join(f"{short_id(PeerId(p))} ({h})" for p, h in report["answered"].items())
    facts.append(("answered (height)", answered or "none"))
    facts.append(("owner", report["owner"] or "none"))
    return facts


def _describe_rewinds(report: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    for accusation in report.get("accusations", ()):
        whom, count = short_id(accusation["peer"]), len(accusation["signers"])
        yield "accused", f"{whom}, of round {accusation['round']}, by {count} so far"
    for rewind in report.get("rewinds", ()):
        yield "rewound", f"in round {rewind['round']}, to round {rewind['to_round']}"
    if report.get("rewind_target") is not None:
        yield "to be rewound", f"to round {report['rewind_target']} or before, as this epoch ends"
    if points := report.get("rewind_points"):
        yield "rewind points", ", ".join(map(str, points))


def describe_amendment(amendment: Mapping[str, Any]) -> str:
    """Say what an amendment changes, and from when."""
    forms = {
        "total_tokens": "a budget of {:,} tokens",
        "learning_rate": "a peak learning rate of {:g}",
        "min_protocol_version": "protocol version {} or later",
    }
    changes = (form.format(amendment[key]) for key, form in forms.items() if amendment[key])
    epoch = "the next epoch" if amendment["epoch"] is None else f"epoch {amendment['epoch']}"
    return f"{', '.join(changes)}, from {epoch}"


def _as_history(report: Mapping[str, Any]) -> RunHistory:
    """Return what a report knows of the history that panel and page describe."""
    seen = RunHistory()
    seen.run = RunFound(*(report[field.name] for field in fields(RunFound)))
    for loss in report["losses"]:
        curve = (
            seen.loss if loss["tier"] is None else seen.heldout.setdefault(loss["tier"], Curve())
        )
        tokens = report.get("tokens", 0) if loss["rounds"] else 0  # at most so many
        curve.add(Point(0, tokens, loss["rounds"], loss["loss"]))
    return seen


def _member_sheet(report: Mapping[str, Any]) -> Sheet:
    rows = [
        (
            row["peer"],
            row["name"],
            _describe_status(row),
            "yes" if row["has_voting_rights"] else "",
            "" if row["tier"] is None else str(row["tier"]),
            "+".join(row["roles"]),
            str(row["points"]),
            str(row["vested_points"]),
            row["audit"],
        )
        for row in report["members"]
    ]
    columns = (
        "peer",
        "name",
        "status",
        "votes",
        ">tier",
        "roles",
        ">points",
        ">vested",
        "audit result",
    )
    return Sheet("members", columns, tuple(rows))


def _describe_status(row: Mapping[str, Any]) -> str:
    principal = row["delegate_of"]
    return f"{row['status']}, delegate of {short_id(principal)}" if principal else row["status"]
