"""`psyche-peer inspect audit`: re-execute a round and compare its trainers' updates."""

import json
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import click

from psyche_p2p.annotators.teachers import Api
from psyche_p2p.cli.network import home_option
from psyche_p2p.cli.options import PATH, allow_host_option, teacher_api_option
from psyche_p2p.cli.terminal import TERMINAL, Sheet, print_sheets, show_steps
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.common.ids import short_id
from psyche_p2p.runs.audit import PeerAudit, audit_run


@click.command(epilog="Example: psyche-peer inspect audit --home ~/.psyche-p2p --data-dir data")
@click.argument("peers", metavar="[PEER]...", nargs=-1)
@home_option("The state directory of a trainer of the run. The trainer may be running.")
@click.option("--data-dir", type=PATH, metavar="DIR", help="The local directory of the run's data.")
@click.option(
    "--base",
    default="",
    metavar="MODEL",
    help="The base model of a LoRA run: its directory or Hugging Face name.",
)
@click.option(
    "--teacher",
    default="",
    metavar="MODEL|URL",
    help="The teacher of on-policy distillation, to check the scores in the updates: a Hub name, "
    "a directory, or a server's URL.",
)
@teacher_api_option
@allow_host_option
@click.option(
    "--round",
    "round_index",
    type=click.IntRange(0),
    help="The round to audit.  [default: the last completed round]",
)
@click.option(
    "--threads",
    type=click.IntRange(1),
    default=1,
    show_default=True,
    help="CPU threads for training.",
)
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per trainer.")
def audit(
    peers: tuple[str, ...],
    home: Path,
    data_dir: Path | None,
    base: str,
    teacher: str,
    teacher_api: Api,
    allowed_hosts: tuple[str, ...],
    round_index: int | None,
    threads: int,
    as_json: bool,
) -> int:
    """Re-execute a round of each PEER, or of all trainers, and compare the updates.

    An honest trainer's update can be reproduced from the block log, a snapshot of the weights and
    the updates since that snapshot. Any trainer's state directory contains all three. An audit
    takes as much CPU time as training the round. The reported distance is the relative error
    between the published and the reproduced update: close to 0 for honest work, and above 1 for an
    update computed on different data.

    Exit codes: 0: no audit failed. 5: there is nothing to re-execute. 11: an audit failed.
    """
    report = audit_run(
        home,
        peers,
        round_index=round_index,
        data_dir=data_dir,
        base=base,
        teacher=teacher,
        teacher_api=teacher_api,
        allowed_hosts=allowed_hosts,
        threads=threads,
        progress=replace(TERMINAL, track_steps=partial(show_steps, hidden=not sys.stderr.isatty())),
    )
    if as_json:
        for result in report.trainers:
            click.echo(json.dumps(_describe(result, report.round)))
    else:
        columns = ("trainer", ">distance", ">limit", "verdict")
        rows = tuple(map(_row, report.trainers))
        print_sheets([Sheet(f"round {report.round}", columns, rows)], sys.stdout)
    has_failed = any(result.verdict == "fail" for result in report.trainers)
    return ExitCode.INVALID if has_failed else ExitCode.OK


def _row(audited: PeerAudit) -> tuple[str, ...]:
    result = audited.result
    verdict: str = "FAIL" if audited.verdict == "fail" else audited.verdict
    if result is not None and result.is_exact:
        verdict += ", exact"
    figures = ("", "") if result is None else (f"{result.distance:.3f}", f"{result.limit:.3f}")
    return short_id(audited.peer), *figures, verdict


def _describe(audited: PeerAudit, index: int) -> dict[str, Any]:
    result = audited.result
    return {
        "peer": audited.peer,
        "round": index,
        "passed": {"pass": True, "fail": False}.get(audited.verdict),
        "verdict": audited.verdict,
        "distance": None if result is None else round(result.distance, 6),
        "limit": None if result is None else round(result.limit, 6),
        "is_exact": result is not None and result.is_exact,
    }
