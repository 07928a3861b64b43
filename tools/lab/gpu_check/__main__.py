"""tools/gpu-check: does this machine's graphics card keep the promises?

Each check is a process of its own with a time limit. Needs neither hivemind nor a network.
"""

from __future__ import annotations

import shlex
import tempfile
import time
from collections import Counter
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import click

from lab.gpu_check.bits import check_bits
from lab.gpu_check.peers import TRAINER, check_peers
from lab.gpu_check.process import Check, run_check
from lab.gpu_check.runs import Finding, Setting
from lab.gpu_check.speed import check_speed
from lab.gpu_check.stages import check_stages
from psyche_p2p.cli.localnet_options import conclude, config_option, json_option, stop_on_signals
from psyche_p2p.cli.main import run_command
from psyche_p2p.errors import ExitCode, ResourceError
from psyche_p2p.train.devices.select import choose_device

_CHECKS: dict[str, tuple[Check, float]] = {
    "bits": (check_bits, 100.0),
    "stages": (check_stages, 200.0),
    "speed": (check_speed, 100.0),
    "peers": (check_peers, 60.0),
}
"""And how many seconds each may take."""
_MARKS = {True: "kept", False: "BROKEN", None: ""}


@dataclass(frozen=True, slots=True)
class Report:
    """The fields of `--json`, in its order."""

    ok: bool
    interrupted: bool
    seconds: float
    findings: dict[str, list[Finding]]
    """By check."""


@click.command(epilog="Example: tools/gpu-check --only bits --only peers --json found.json")
@click.option(
    "--device", default="cuda", show_default=True, help="cuda:N, mps, or cpu to try this tool."
)
@click.option(
    "--only", multiple=True, type=click.Choice(list(_CHECKS)), help="Several are allowed."
)
@click.option("--tiny", is_flag=True, help="With models so small that speeds mean nothing.")
@config_option(None)
@click.option(
    "--patience",
    type=click.FloatRange(0, min_open=True),
    default=1.0,
    show_default=True,
    help="Give every check so many times as long.",
)
@json_option
@click.option(
    "--trainer",
    "trainer_command",
    hidden=True,
    default=shlex.join(TRAINER),
    help="The first, for tests.",
)
def gpu_check(
    device: str,
    only: tuple[str, ...],
    tiny: bool,
    path: Path | None,
    patience: float,
    json_path: Path | None,
    trainer_command: str,
) -> ExitCode:
    """Does this machine's graphics card keep the promises? It takes up to eight minutes to say.

    \b
    bits    peers on the card and on the processor have the same parameters
            after every round, and take each other's work for honest
    stages  what each part of a round costs, for the model of --config,
            or one of a billion parameters, or as many as fit
    speed   the same model's training against a plain loop, and its memory
    peers   trainer processes on one card and on the processor stay one model

    The exit code is 0 if all promises were kept, 11 if one was broken or a check did not finish,
    10 if there is no such device.
    """
    stop_on_signals()
    began = time.monotonic()
    findings: dict[str, list[Finding]] = {}
    is_interrupted = False
    with tempfile.TemporaryDirectory(prefix="psyche-gpu-check-") as folder:
        trainer = tuple(shlex.split(trainer_command))
        setting = Setting(_find_device(device), Path(folder), tiny, path, trainer)
        try:
            for name in only or _CHECKS:
                check, limit_s = _CHECKS[name]
                findings[name] = []
                with closing(run_check(name, check, limit_s * patience, setting)) as found:
                    for finding in found:
                        findings[name].append(finding)
                        click.echo(_to_line(name, finding))
        except KeyboardInterrupt:
            is_interrupted = True
    marks = Counter(one.is_kept for found in findings.values() for one in found)
    seconds = round(time.monotonic() - began, 1)
    report = Report(not marks[False] and not is_interrupted, is_interrupted, seconds, findings)
    line = f"{marks[True]} promises kept, {marks[False]} broken or not shown, in {seconds} s"
    return conclude(report, [line], json_path)


def _find_device(wanted: str) -> str:
    try:
        return str(choose_device(wanted))
    except ResourceError as error:
        cure = "--device cpu --tiny tries this tool without a card"
        raise ResourceError(error.cause, cure) from error


def _to_line(check: str, finding: Finding) -> str:
    line = f"{_MARKS[finding.is_kept]:8}{check:8}{finding.name}: {finding.value} {finding.unit}"
    return line.rstrip()


if __name__ == "__main__":
    run_command(gpu_check)
