"""Run the README's `tools/localnet`, and report what its model has learned.

With `--check`, the exit code is 11 if the held-out loss is above 1.55, or if the model's text is
still not valid UTF-8.
"""

from __future__ import annotations

import json
import subprocess

import click

from lab.bench.network import bench_folder
from lab.bench.report import check_bounds, check_option, report
from psyche_p2p.child import module_command
from psyche_p2p.errors import ExitCode, LocalError

_MAX_LOSS = 1.55


@click.command(help=__doc__, epilog="Example: tools/bench demo --check")
@check_option
def bench(check: bool) -> ExitCode:
    with bench_folder(None) as folder:
        result = folder / "result.json"
        options = ("--keep", str(folder / "network"), "--json", str(result))
        command, lines = (*module_command("lab.localnet"), *options), []
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
            for line in process.stdout or ():
                click.echo(line, nl=False, err=True)
                lines.append(line)
        if process.returncode:
            raise LocalError("tools/localnet failed", "see its output above")
        loss = json.loads(result.read_text())["heldout"]["0"]
    invalid = "".join(lines).rpartition("\nafter ")[2].count("\N{REPLACEMENT CHARACTER}")
    report("demo.loss", loss, "nats")
    report("demo.invalid_characters", invalid)
    bounds = {"demo.loss": loss <= _MAX_LOSS, "demo.invalid_characters": not invalid}
    return check_bounds(bounds, check)
