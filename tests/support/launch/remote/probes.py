"""A script that only reports what it finds, and agents that misbehave. None imports torch."""

from __future__ import annotations

import json
import sys
import textwrap
from pathlib import Path

from lab.scripts.machines import Script

from psyche_p2p.launch.launcher.interpreter import find_interpreter
from psyche_p2p.launch.remote.probe import GREETING, read_installation
from tests.support.ssh import Computer, Network, wait_until

_REPORTER = """
import os, sys, time
from pathlib import Path

place = "worker" if "/psyche-p2p/on/" in os.getcwd() else "host"
with (Path.home() / f"{place}-reports").open("a") as file:
    print(eval(sys.argv[1]), file=file)
while place == "worker" or not (Path.home() / "is-enough").exists():
    time.sleep(0.1)
"""
_AGENT = """#!{python} -S
import json, os, sys

def send(kind, **values):
    print(json.dumps([kind, values]), flush=True)

if len(sys.argv) < 4:  # the host only tests whether the package can be imported
    sys.exit()
os.chdir(os.environ["HOME"])
print({greeting!r}, flush=True)
for line in sys.stdin:
    print(flush=True)
    kind, values = json.loads(line) if line.strip() else (None, None)
{reaction}
"""


def write_program(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)


def write_false_agent(computer: Computer, reaction: str) -> None:
    """Write `~/agent`, which runs `reaction` with the `kind` and `values` of each message."""
    greeting = GREETING + json.dumps(read_installation(find_interpreter(sys.executable)))
    body = textwrap.indent(reaction, "    ")
    text = _AGENT.format(python=sys.executable, greeting=greeting, reaction=body)
    write_program(computer.home / "agent", text)


def launch_reporter(network: Network, options: str, expression: str = "0") -> Script:
    """Launch a script that reports an expression's value, and then waits for `end_reporter`."""
    (network.project / "report.py").write_text(_REPORTER)
    return network.type(f'psyche-peer launch {options} report.py "{expression}"')


def wait_for_reports(script: Script, computer: Computer, count: int) -> list[str]:
    """Wait until workers have started so often on a machine, and return their reports."""
    path = computer.home / "worker-reports"

    def is_reached() -> bool:
        assert script.process.poll() is None, script.output
        assert f"{computer.home.name}: failed: " not in script.output, script.output
        return path.exists() and path.read_text().count("\n") >= count

    wait_until(is_reached)
    return path.read_text().splitlines()


def end_reporter(network: Network, script: Script) -> None:
    flag = network.host.home / "is-enough"
    flag.touch()
    script.finish()
    flag.unlink()
