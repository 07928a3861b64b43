"""`psyche-peer audit`: re-execute trainers' rounds and compare their sign updates."""

from __future__ import annotations

import json
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import click

from psyche_p2p.cli.network import home_option
from psyche_p2p.cli.options import PATH, allow_host_option
from psyche_p2p.cli.terminal import TERMINAL, Sheet, print_sheets, show_steps
from psyche_p2p.errors import ExitCode
from psyche_p2p.ids import short_id
from psyche_p2p.runs.audit import PeerAudit, audit_run


@click.command(epilog="Example: psyche-peer audit --home ~/.psyche-p2p --data-dir data")
@click.argument("peers", metavar="[PEER]...", nargs=-1)
@home_option("The home directory of a trainer of the run. The trainer may be running.")
@click.option("--data-dir", type=PATH, metavar="DIR", help="The local directory of the run's data.")
@click.option(
    "--base",
    default="",
    metavar="MODEL",
    help="The base model of a LoRA run: its directory or Hugging Face name.",
)
@allow_host_option
@click.option(
    "--round",
    "round_index",
    type=click.IntRange(0),
    help="Audit the optimizer reset interval with this round.  [default: the last complete one]",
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
    allowed_hosts: tuple[str, ...],
    round_index: int | None,
    threads: int,
    as_json: bool,
) -> int:
    """Re-execute the recent rounds of each PEER, or of all trainers, and compare the updates.

    An honest trainer's sign updates follow from the block log, a snapshot of the weights and the
    updates since, which are all in a trainer's home directory. The audit takes as much CPU time as
    the original training, for up to optimizer.reset_interval_rounds rounds.

    Exit codes: 0: no audit failed. 5: there is nothing to re-execute. 11: an audit failed.
    """
    report = audit_run(
        home,
        peers,
        round_index=round_index,
        data_dir=data_dir,
        base=base,
        allowed_hosts=allowed_hosts,
        threads=threads,
        progress=replace(TERMINAL, track_steps=partial(show_steps, hidden=not sys.stderr.isatty())),
    )
    if as_json:
        for result in report.trainers:
            click.echo(json.dumps(_describe(result)))
    else:
        columns = ("trainer", ">rounds", ">signs", ">max mismatch", "verdict")
        rows = tuple(map(_row, report.trainers))
        print_sheets([Sheet(f"from round {report.first_round} on", columns, rows)], sys.stdout)
    has_failed = any(result.verdict == "fail" for result in report.trainers)
    return ExitCode.INVALID if has_failed else ExitCode.OK


def _row(result: PeerAudit) -> tuple[str, ...]:
    signs = sum(replay.signs for replay in result.rounds)
    worst = max((replay.differing for replay in result.rounds), default=0.0)
    return (
        short_id(result.peer),
        str(len(result.rounds)),
        str(signs),
        f"{worst:.2%}",
        "FAIL" if result.verdict == "fail" else result.verdict,
    )


def _describe(result: PeerAudit) -> dict[str, Any]:
    return {
        "peer": result.peer,
        "passed": {"pass": True, "fail": False}.get(result.verdict),
        "verdict": result.verdict,
        "rounds": [
            {
                "round": replay.round,
                "signs": replay.signs,
                "differing": round(replay.differing, 6),
                "distance": replay.distance,
                "was_restarted": replay.is_fresh,
            }
            for replay in result.rounds
        ],
    }
