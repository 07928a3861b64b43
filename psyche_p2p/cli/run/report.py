"""The report of `psyche-peer run status`, as tables."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import fields
from typing import Any

from psyche_p2p.api.status import NOT_BEGUN
from psyche_p2p.cli.terminal import Sheet
from psyche_p2p.common.events import RunFound
from psyche_p2p.common.ids import PeerId, short_id
from psyche_p2p.common.text import make_printable
from psyche_p2p.observe.run_history import Curve, Point, RunHistory
from psyche_p2p.observe.summary import describe_figures, describe_setup
from psyche_p2p.observe.units import Units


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
    if report["phase"] != NOT_BEGUN:
        units = seen.units
        trained = units.count_work(report["tokens"])
        budget = units.count_work(report["total_tokens"])
        facts += [
            ("epoch", str(report["epoch"])),
            ("rounds settled", str(report["round"])),
            (f"{units.work} trained", f"{trained:,} of {budget:,}"),
            ("update size", f"about {report['bits']} bits a parameter"),
            ("height", f"{report['height']}, every certificate checked"),
            ("param root", f"{report['param_root']} after {report['param_round']} rounds"),
        ]
    for amendment in report.get("amendments", ()):
        facts.append(("amended", describe_amendment(amendment, seen.units)))
    if report.get("paid_until_epoch"):
        facts.append(("paid", f"up to epoch {report['paid_until_epoch']}, says the owner"))
    facts += _describe_rewinds(report)
    if report.get("growth", 1) > 1:
        facts.append(("round size", f"{report['growth']} times the configured size, to wait less"))
    if slowdown := report.get("slowdown"):
        text = f"{slowdown['cause']}. Remedy: {slowdown['remedy']}"
        facts.append(("slower than alone", make_printable(text)))
    for figure in describe_figures(seen):  # consensus does not verify these
        facts.append((figure.label, f"{figure.value} {figure.note}, as reported"))
    answered = ", ".join(f"{short_id(PeerId(p))} ({h})" for p, h in report["answered"].items())
    facts.append(("answered (height)", answered or "none"))
    facts.append(("owner", report["owner"] or "none"))
    if (decider := report.get("decider")) is not None:
        names = {row["peer"]: row["name"] for row in report["members"]}
        facts.append(("decider", f"{names.get(decider) or short_id(decider)} alone signs blocks"))
    return facts


def _describe_rewinds(report: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    for accusation in report.get("accusations", ()):
        whom = short_id(accusation["peer"])
        count = len(accusation["signers"])
        yield "accused", f"{whom}, of round {accusation['round']}, by {count} so far"
    for rewind in report.get("rewinds", ()):
        yield "rewound", f"in round {rewind['round']}, to round {rewind['to_round']}"
    if report.get("rewind_target") is not None:
        yield "to be rewound", f"to round {report['rewind_target']} or before, as this epoch ends"
    if points := report.get("rewind_points"):
        yield "rewind points", ", ".join(map(str, points))


def describe_amendment(amendment: Mapping[str, Any], units: Units) -> str:
    """Say what an amendment changes, and from when."""
    changes = []
    if tokens := amendment["total_tokens"]:
        changes.append(f"a budget of {units.show_work(tokens)}")
    if rate := amendment["learning_rate"]:
        changes.append(f"a peak learning rate of {rate:g}")
    epoch = "the next epoch" if amendment["epoch"] is None else f"epoch {amendment['epoch']}"
    return f"{', '.join(changes)}, from {epoch}"


def _as_history(report: Mapping[str, Any]) -> RunHistory:
    """Convert a status report to a `RunHistory`, so that it is worded like panel and dashboard."""
    seen = RunHistory()
    seen.run = RunFound(*(report[field.name] for field in fields(RunFound)))
    for loss in report["losses"]:
        tier = loss["tier"]  # None for the training loss
        curve = seen.loss if tier is None else seen.heldout.setdefault(tier, Curve())
        # The report has no token count for each loss, so the run's total stands in for it. A loss
        # from before training gets 0.
        tokens = report.get("tokens", 0) if loss["rounds"] else 0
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
