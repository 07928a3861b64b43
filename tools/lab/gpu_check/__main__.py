"""`tools/gpu-check`: check that training on this machine's GPU keeps the protocol's guarantees.

Each check runs in its own process with a timeout. Needs neither hivemind nor a network.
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
from lab.localnet.options import conclude, config_option, json_option, stop_on_signals
from psyche_p2p.cli.exit_codes import run_command
from psyche_p2p.errors import ExitCode, ResourceError
from psyche_p2p.training.devices.select import choose_device

_CHECKS: dict[str, tuple[Check, float]] = {
    "bits": (check_bits, 100.0),
    "stages": (check_stages, 200.0),
    "speed": (check_speed, 100.0),
    "peers": (check_peers, 60.0),
}
"""Each check with its timeout in seconds."""
_MARKS = {True: "kept", False: "BROKEN", None: ""}


@dataclass(frozen=True, slots=True)
class Report:
    """The fields of `--json`, in its order."""

    ok: bool
    interrupted: bool
    seconds: float
    findings: dict[str, list[Finding]]
    """Findings by check."""


@click.command(epilog="Example: tools/gpu-check --only bits --only peers --json found.json")
@click.option(
    "--device", default="cuda", show_default=True, help="cuda:N, mps, or cpu to try this tool."
)
@click.option(
    "--only",
    multiple=True,
    type=click.Choice(list(_CHECKS)),
    help="Run only this check; repeatable.",
)
@click.option("--tiny", is_flag=True, help="Use tiny models; timings are meaningless.")
@config_option(None)
@click.option(
    "--timeout-scale",
    type=click.FloatRange(0, min_open=True),
    default=1.0,
    show_default=True,
    help="Multiply every check's timeout by this factor.",
)
@json_option
@click.option(
    "--trainer",
    "trainer_command",
    hidden=True,
    default=shlex.join(TRAINER),
    help="Command of the first trainer, for tests.",
)
def gpu_check(
    device: str,
    only: tuple[str, ...],
    tiny: bool,
    path: Path | None,
    timeout_scale: float,
    json_path: Path | None,
    trainer_command: str,
) -> ExitCode:
    """Check that this machine's GPU keeps the protocol's guarantees. Takes up to eight minutes.

    \b
    bits    GPU and CPU peers hold bit-identical weights
            after every round, and pass each other's audits
    stages  time of each stage of a round, for the model of --config,
            or one of a billion parameters, or as many as fit
    speed   throughput against a plain PyTorch loop, and peak memory
    peers   trainer processes on a shared GPU and on the CPU stay in sync

    The exit code is 0 if all guarantees were kept, 11 if one was broken or a check did not finish,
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
                with closing(run_check(name, check, limit_s * timeout_scale, setting)) as results:
                    for finding in results:
                        findings[name].append(finding)
                        click.echo(_to_line(name, finding))
        except KeyboardInterrupt:
            is_interrupted = True
    marks = Counter(finding.is_kept for results in findings.values() for finding in results)
    seconds = round(time.monotonic() - began, 1)
    report = Report(not marks[False] and not is_interrupted, is_interrupted, seconds, findings)
    line = f"{marks[True]} guarantees kept, {marks[False]} broken or not shown, in {seconds} s"
    return conclude(report, [line], json_path)


def _find_device(wanted: str) -> str:
    try:
        return str(choose_device(wanted))
    except ResourceError as error:
        cure = "--device cpu --tiny tries this tool without a GPU"
        raise ResourceError(error.cause, cure) from error


def _to_line(check: str, finding: Finding) -> str:
    line = f"{_MARKS[finding.is_kept]:8}{check:8}{finding.name}: {finding.value} {finding.unit}"
    return line.rstrip()


if __name__ == "__main__":
    run_command(gpu_check)
