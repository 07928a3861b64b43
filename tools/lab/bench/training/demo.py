"""Run the README's `tools/localnet`, and report what its model has learned.

With --check, the exit code is 11 if the held-out loss is above 1.48, if the training loss spikes by
more than 1 nat (`demo.leap`), or if fewer than 70% of the generated words occur in the training
text.
"""

from __future__ import annotations

import json
import re
import subprocess

import click

from lab.bench.network import bench_folder
from lab.bench.report import check_bounds, check_option, report
from lab.localnet.outcome import MAX_LEAP
from psyche_p2p.common.child import module_command
from psyche_p2p.common.errors import ExitCode, LocalError
from psyche_p2p.data.builtin import read_builtin_text

_MAX_LOSS = 1.48
_MIN_KNOWN_WORDS = 0.7
_SAMPLE = "  | "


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
        outcome = json.loads(result.read_text())
    loss = outcome["heldout"]["0"]
    leap = outcome["loss_leap"]
    words = _list_words("".join(line for line in lines if line.startswith(_SAMPLE)))
    known = set(_list_words(read_builtin_text().decode()))
    share = round(sum(word in known for word in words) / max(1, len(words)), 2)
    report("demo.loss", loss, "nats")
    report("demo.leap", leap, "nats")
    report("demo.known_words", share)
    bounds = {
        "demo.loss": loss <= _MAX_LOSS,
        "demo.leap": leap <= MAX_LEAP,
        "demo.known_words": share >= _MIN_KNOWN_WORDS,
    }
    return check_bounds(bounds, check)


def _list_words(text: str) -> list[str]:
    return re.findall("[a-z]+", text.lower())
