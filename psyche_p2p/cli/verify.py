"""`psyche-peer verify`: check a published model against the archive of its run."""

import json
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

import click

from psyche_p2p.cli.command import Command
from psyche_p2p.cli.options import make_options, with_options
from psyche_p2p.cli.terminal import TERMINAL
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.common.text import make_printable
from psyche_p2p.runs.verification import verify as verification

_FOLDER = click.Path(exists=True, file_okay=False, path_type=Path)
_GROUPS = {
    "Options": (
        "--archive",
        "--data-dir",
        "--base",
        "--reward",
        "--teacher",
        "--allow-host",
        "--json",
    ),
    "Re-execution": ("--replay", "--trainer", "--round", "--device", "--threads"),
}
_EXIT_CODES: dict[verification.Verdict, ExitCode] = {
    "verified": ExitCode.OK,
    "consistent": ExitCode.OK,
    "spot-checked": ExitCode.OK,
    "tainted": ExitCode.TAINTED,
    "refuted": ExitCode.INVALID,
    "incomplete": ExitCode.INCOMPLETE,
}


def _require_archive(_context: click.Context, _option: click.Parameter, given: Path | None) -> Path:
    if given is None:
        raise click.UsageError(
            "Missing option '--archive'. A small run keeps its archive in RUN/archive, and the "
            "peer prints the whole command when it ends. A model without an archive cannot be "
            "verified."
        )
    return given


@click.command(
    cls=Command,
    groups=_GROUPS,
    epilog="Example: psyche-peer verify nano-run/model --archive nano-run/archive",
)
@click.argument("model", type=_FOLDER)
@click.option(
    "--archive",
    type=_FOLDER,
    callback=_require_archive,
    metavar="DIR",
    help="The archive of the model's run.  [required]",
)
@with_options(*make_options(verification.VerifyOptions).values())
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
def verify(as_json: bool, **arguments: Any) -> int:
    """Verify how MODEL was trained, from the archive that a peer has kept with --archive.

    The command checks the signatures in the run's log, recomputes every sum and optimizer step from
    the initial weights, and compares the result with MODEL. It also re-executes the trainers'
    updates, or a sample of them, which needs the run's data. It needs no state directory, key or
    peer.

    Exit codes: 0: verified (every update was reproduced bit for bit), consistent (some passed only
    within a tolerance, which can hide a backdoor) or spot-checked (a sample has passed). 11:
    refuted. 13: incomplete (something could not be checked). 14: tainted (a convict's work stayed).
    """
    exit_code = ExitCode.INCOMPLETE
    # Other commands take a closed pipe, as with `| head`, for a success.
    with suppress(BrokenPipeError):
        found = verification.verify(**arguments, progress=TERMINAL)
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
    yield from (("data", text) for text in found.data)
    if found.updates:
        rate = f"a peak learning rate of {found.peak_learning_rate:.3g}"
        yield "trained", f"{found.tokens:,} tokens, with {rate}"
    yield from (("proved", text) for text in found.proved)
    for peer, replays in found.trainers.items():
        yield from (("trainer", text) for text in replays.describe(peer))
    if share := found.detectable_share:
        yield "sample", f"finds forged work in {share:.0%} of the samples with 95% probability"
        yield (
            "sample",
            f"finds any one forged update with at least {found.least_chance:.1%} probability",
        )
    if found.unchecked_files:
        yield "ignored", f"these files may say anything: {', '.join(found.unchecked_files)}"
    yield from (("not excluded", text) for text in found.not_excluded)
    # What needs the reader's attention comes last, where no long list can scroll it away.
    for name, keys in found.changed_files.items():
        where = f", in {', '.join(keys)}" if keys else ""
        yield "changed", f"{name} differs from the base model's{where}"
    for peer, replays in found.trainers.items():
        if replays.unexplained_rounds:
            yield "DIFFERS", replays.describe_unexplained(peer)
    for peer, rounds in found.convicts.items():
        shown = ", ".join(map(str, dict.fromkeys(rounds)))
        yield "convicted", f"{peer}, whose work of rounds {shown} stayed in the model"
    if found.convicts:
        share = found.tainted_share
        yield "convicted", f"that is {share:.0%} of the training; --trainer PEER re-executes it"
    yield from (("not checked", text) for text in found.gaps)
    yield from (("FALSE", text) for text in found.faults)
    yield "result", found.verdict
