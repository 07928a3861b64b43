"""`psyche-peer verify`: check a published model against the archive of its run."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any

import click

from psyche_p2p.cli.command import Command
from psyche_p2p.cli.options import PATH, make_options
from psyche_p2p.cli.terminal import TERMINAL, show_steps
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.common.text import make_printable, show_some
from psyche_p2p.runs.verification import verify as verification
from psyche_p2p.training.options import TrainingOptions

_FOLDER = click.Path(exists=True, file_okay=False, path_type=Path)
_SHARED = make_options(TrainingOptions)
_GROUPS = {
    "Options": ("--archive", "--data-dir", "--base", "--reward", "--allow-host", "--json"),
    "Re-execution": ("--replay", "--trainer", "--round", "--device", "--threads"),
}
_EXIT_CODES = {
    "verified": ExitCode.OK,
    "refuted": ExitCode.INVALID,
    "incomplete": ExitCode.INCOMPLETE,
}
_SHOWN_ROUNDS = 40


def _parse_count(text: str) -> int | str:
    if text != "all" and not text.isdecimal():
        raise ValueError("give a number, or all")
    return text if text == "all" else int(text)


@click.command(
    cls=Command,
    groups=_GROUPS,
    epilog="Example: psyche-peer verify my-run/model --archive archive --data-dir my-run/tokens",
)
@click.argument("model", type=_FOLDER)
@click.option(
    "--archive", type=_FOLDER, required=True, metavar="DIR", help="The archive of the model's run."
)
@click.option(
    "--data-dir",
    "data_dirs",
    type=PATH,
    multiple=True,
    metavar="DIR",
    help="The local directory of the run's data. Repeatable, for successors with other data.",
)
@click.option(
    "--base",
    default="",
    metavar="MODEL",
    help="The run's base model: its directory, or its name in the local Hugging Face cache.",
)
@_SHARED["reward"]
@click.option(
    "--allow-host",
    "allowed_hosts",
    type=str.lower,
    multiple=True,
    metavar="HOST[:PORT]",
    help="Allow downloads of the run's data from this host. Repeatable.",
)
@click.option(
    "--replay",
    type=_parse_count,
    metavar="N|all",
    help="The number of updates to re-execute, besides those of convicted peers.  [default: as "
    "many as fit a minute, up to 20, or one if that fits half an hour]",
)
@click.option("--trainer", metavar="PEER", help="Re-execute only this peer's work.")
@click.option("--round", "round_index", type=click.IntRange(0), help="Re-execute only this round.")
@click.option(
    "--device",
    default="auto",
    show_default=True,
    help="The device for re-execution: auto, cpu, cuda, cuda:N or mps.",
)
@_SHARED["threads"]
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
def verify(as_json: bool, **arguments: Any) -> int:
    """Verify how MODEL was trained, from the archive that a peer has kept with --archive.

    The command checks the signatures in the run's log, recomputes every sum and optimizer step from
    the initial weights, and compares the result with MODEL. It also re-executes a random sample of
    the trainers' updates, which needs the run's data. It needs no state directory, key or peer.

    Exit codes: 0: verified. 11: refuted. 13: incomplete, since something could not be checked.
    """
    progress = replace(TERMINAL, track_steps=partial(show_steps, hidden=not sys.stderr.isatty()))
    exit_code = ExitCode.INCOMPLETE
    # Other commands take a closed pipe, as with `| head`, for a success.
    with suppress(BrokenPipeError):
        found = verification.verify(**arguments, progress=progress)
        exit_code = _EXIT_CODES[found.verdict]
        if as_json:
            click.echo(json.dumps(asdict(found)))
        else:
            for label, text in _list_lines(found):
                click.echo(f"{label:14}{make_printable(text)}")
    return exit_code


def _list_lines(found: verification.Verification) -> Iterator[tuple[str, str]]:
    for place, (run, owner) in enumerate(reversed(found.runs.items())):
        yield "continues" if place else "run", run
        yield "owner", owner or "none has signed this run"
    yield from (("proved", text) for text in found.proved)
    if share := found.detectable_share:
        yield "sample", f"finds forged work in {share:.0%} of the samples with 95% probability"
    for peer, rounds in found.convicts.items():
        shown = show_some(map(str, rounds), _SHOWN_ROUNDS)
        yield "convicted", f"{peer}, whose work of rounds {shown} stayed in the model"
    yield from (("not excluded", text) for text in found.not_excluded)
    yield from (("not checked", text) for text in found.gaps)
    yield from (("FALSE", text) for text in found.faults)
    yield "result", found.verdict
