"""Where a run stands, for programs and for people."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from psyche_p2p.cli.terminal import Sheet
from psyche_p2p.config import RunConfig, run_id
from psyche_p2p.coordinator import State
from psyche_p2p.ids import Height, PeerId, short_id
from psyche_p2p.node.reporting import what_is_missing
from psyche_p2p.wire.messages import Join
from psyche_p2p.wire.records import MemberStatus

_NOT_BEGUN = "NOT_BEGUN"


def report_run(
    config: RunConfig,
    state: State | None,
    heights: Mapping[PeerId, Height],
    names: Mapping[PeerId, str],
) -> dict[str, Any]:
    """Where a run stands; `state` is None before it has begun, and has no names of who left."""
    report: dict[str, Any] = {
        "run_id": run_id(config).hex(),
        "name": config.run.name,
        "owner": config.run.owner,
        "total_rounds": config.run.total_rounds,
        "phase": _NOT_BEGUN,
        "standstill": f"it begins with {config.members.init_min_members} trainers",
        "answered": dict(sorted(heights.items())),
        "members": [],
    }
    if state is not None:
        report |= _standing(state, names)
    return report


def _standing(state: State, names: Mapping[PeerId, str]) -> dict[str, Any]:
    return {
        "phase": state.phase.name,
        "standstill": what_is_missing(state, ()),
        "is_pause_pending": state.is_pause_pending,
        "height": state.height,
        "block_hash": state.block_hash.hex(),
        "epoch": state.epoch,
        "round": state.closed_count,
        "stretch": state.stretch,
        "param_round": state.param_round,
        "param_root": state.param_root.hex(),
        "points_issued": state.points_issued,
        "audits": [
            {
                "peer": one.peer,
                "auditor": one.auditor,
                "first_round": one.first_round,
                "rounds": one.rounds,
            }
            for one in state.audits
        ],
        "members": _members(state, names),
    }


def _members(state: State, names: Mapping[PeerId, str]) -> list[dict[str, Any]]:
    """Everyone who has a part in the run, wants one, or had one; the most points first."""
    joins: dict[PeerId, tuple[Join, str]] = {}
    for what, waiting in (("waiting", state.applicants), ("entering", state.entrants)):
        joins |= {one.peer: (one.join, what) for one in waiting}
    for member in state.members:
        if member.status is MemberStatus.ACTIVE or member.peer not in joins:
            joins[member.peer] = (member.join, member.status.name.lower())
    accounts = {one.peer: one for one in state.accounts}
    voters = frozenset(state.rules.authorities or (one.peer for one in state.voters))
    rows = []
    for peer in joins.keys() | accounts.keys():
        join, status = joins.get(peer, (None, "gone"))
        account = accounts.get(peer)
        is_banned = account is not None and account.is_banned
        rows.append(
            {
                "peer": peer,
                "name": names.get(peer, "") if join is None else join.name,
                "status": "ejected" if is_banned else status,
                "has_voting_rights": peer in voters,
                "delegate_of": None if account is None else account.principal,
                "tier": None if join is None else join.tier,
                "roles": [] if join is None else [role.name.lower() for role in join.roles],
                "points": 0 if account is None else account.points,
                "epoch_points": 0 if account is None else account.epoch_points,
                "did_other_work": account is not None and account.failed_round is not None,
                "false_accusations": 0 if account is None else account.false_accusations,
            }
        )
    return sorted(rows, key=lambda row: (-row["points"] - row["epoch_points"], row["peer"]))


def run_sheets(report: Mapping[str, Any]) -> list[Sheet]:
    """The same for a person."""
    title = f"run {report['name']} ({report['run_id'][:16]})"
    return [Sheet(title, ("", ""), tuple(_facts(report))), _member_sheet(report)]


def _facts(report: Mapping[str, Any]) -> list[tuple[str, str]]:
    phase = report["phase"]
    if report.get("is_pause_pending"):
        phase += ", to be paused"
    facts = [("phase", phase)]
    if report["standstill"]:
        facts.append(("stands still", report["standstill"]))
    if report["phase"] != _NOT_BEGUN:
        facts += [
            ("epoch", str(report["epoch"])),
            ("rounds settled", f"{report['round']} of {report['total_rounds']}"),
            ("height", f"{report['height']}, every certificate checked"),
            ("param root", f"{report['param_root']} after {report['param_round']} rounds"),
        ]
    if report.get("audits"):
        facts.append(("audits", f"the work of {len(report['audits'])} trainers is done again"))
    if report.get("stretch", 1) > 1:
        facts.append(("round size", f"{report['stretch']} times the usual, for lines are slow"))
    facts += [_loss_fact(one) for one in report.get("losses", ())]
    answered = ", ".join(f"{short_id(PeerId(p))} ({h})" for p, h in report["answered"].items())
    facts.append(("answered (height)", answered or "nobody"))
    facts.append(("owner", report["owner"] or "none"))
    return facts


def _loss_fact(loss: Mapping[str, Any]) -> tuple[str, str]:
    """Nobody has checked it."""
    if loss["tier"] is None:
        return "training loss", f"{loss['loss']:.3f} in round {loss['rounds']}, as its trainers say"
    value = f"{loss['loss']:.3f} after {loss['rounds']} rounds, as its peers say"
    return f"held-out loss, tier {loss['tier']}", value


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
            str(row["epoch_points"]),
            _describe_fault(row),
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
        ">this epoch",
        "audits found",
    )
    return Sheet("members", columns, tuple(rows))


def _describe_status(row: Mapping[str, Any]) -> str:
    principal = row["delegate_of"]
    return f"{row['status']}, delegate of {short_id(principal)}" if principal else row["status"]


def _describe_fault(row: Mapping[str, Any]) -> str:
    if row["did_other_work"]:
        return "fail"
    return f"{row['false_accusations']} false accusations" if row["false_accusations"] else ""
