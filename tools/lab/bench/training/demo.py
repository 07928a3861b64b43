"""Run the README's `tools/localnet`, and report what its model has learned.

With --check, the exit code is 11 if the held-out loss is above 1.3 nats per byte, if the training
loss spikes by more than 1 nat (`demo.leap`), if fewer than 70% of the generated words occur in the
training text, or if the command takes a minute. The last bound needs two idle cores.
"""

import json
import os
import re
import subprocess

import click
import numpy as np

from lab.bench.network import bench_folder
from lab.bench.report import check_bounds, check_option, report
from lab.localnet.demo import TOKENS_FILE
from lab.localnet.outcome import MAX_LEAP
from psyche_p2p.common.child import module_command
from psyche_p2p.common.errors import ExitCode, LocalError
from psyche_p2p.data.builtin import read_builtin_text

_MAX_LOSS_PER_BYTE = 1.3
_MAX_WALL_S = 60.0
_MIN_KNOWN_WORDS = 0.7
_SAMPLE = "  | "


@click.command(help=__doc__, epilog="Example: tools/bench demo --check")
@check_option
def bench(check: bool) -> ExitCode:
    with bench_folder(None) as folder:
        result = folder / "result.json"
        options = ("--keep", str(folder / "network"), "--json", str(result))
        command, lines = (*module_command("lab.localnet"), *options), []
        before = os.times()
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
            for line in process.stdout or ():
                click.echo(line, nl=False, err=True)
                lines.append(line)
        after = os.times()
        if process.returncode:
            raise LocalError("tools/localnet failed", "see its output above")
        outcome = json.loads(result.read_text())
        tokens = np.fromfile(folder / "network" / TOKENS_FILE, "<u2")
    wall_s = after.elapsed - before.elapsed
    cpu_s = after.children_user - before.children_user
    cpu_s += after.children_system - before.children_system
    # Unlike a loss per token, this can be compared between vocabularies.
    loss = outcome["heldout"]["0"] * len(tokens) / len(read_builtin_text())
    leap = outcome["loss_leap"]
    words = _list_words("".join(line for line in lines if line.startswith(_SAMPLE)))
    known = set(_list_words(read_builtin_text().decode()))
    share = round(sum(word in known for word in words) / max(1, len(words)), 2)
    report("demo.wall", round(wall_s, 1), "s")
    report("demo.cpu", round(cpu_s, 1), "s")
    report("demo.loss", round(loss, 3), "nats/byte")
    report("demo.leap", leap, "nats")
    report("demo.known_words", share)
    bounds = {
        "demo.loss": loss <= _MAX_LOSS_PER_BYTE,
        "demo.wall": wall_s < _MAX_WALL_S,
        "demo.leap": leap <= MAX_LEAP,
        "demo.known_words": share >= _MIN_KNOWN_WORDS,
    }
    return check_bounds(bounds, check)


def _list_words(text: str) -> list[str]:
    return re.findall("[a-z]+", text.lower())
