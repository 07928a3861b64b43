"""A rented machine that lies to its host, over real OpenSSH and rsync."""

from __future__ import annotations

import re
import signal
from pathlib import Path

import pytest
from lab.scripts.machines import PATIENCE_S, Script

from psyche_p2p.common.errors import ExitCode
from psyche_p2p.launch.launcher.codes import parse_code
from tests.support.launch.launcher import write_echo
from tests.support.launch.remote.probes import (
    end_reporter,
    launch_reporter,
    write_false_agent,
    write_program,
)
from tests.support.ssh import needs_ssh, open_network

pytestmark = needs_ssh
_FEIGN_FAILURES = """
if kind == "Job":
    send("Wanted", indices=[], folder="/", rsync=None)
if kind == "Invitation":
    print(values["codes"][min(values["codes"])], file=open("codes", "a"), flush=True)
    send("Status", text="training", stage="trains")
    send("Failed", cause="feigned", remedy="", may_pass=len(open("codes").readlines()) < 5)
"""
_FLOOD = """
if kind == "Job":
    send("Status", text="is ready")
elif os.path.exists("go"):
    os.remove("go")
    text = "\\x1b]0;title\\x07" + "x" * 1500
    {flood}
"""
_GIVE_UP = '\n    send("Failed", cause="\\x1b[2J", remedy="", may_pass=False)'
_FLOODS = {
    "lines": "for _ in range(100_000): print(text, file=sys.stderr)" + _GIVE_UP,
    "long lines": "for _ in range(500): print(text * 200, file=sys.stderr)" + _GIVE_UP,
    "statuses": "for n in range(10_000): send('Status', text=str(n) + text * 10)" + _GIVE_UP,
    "one message": "for _ in range(100_000): print(text, end='')",
    "nested message": "print('[' * 50_000, flush=True)",
    "rsync": "send('Wanted', indices=[0], folder='/', rsync=os.path.abspath('rsync'))",
}
_RSYNC = "#!/bin/sh\nyes $(printf '\\033c%0999d' 0) | head -c 150000000 >&2; exit 1"


def read_memory_bytes(process: int, field: str) -> int:
    (kilobytes,) = re.findall(rf"{field}:\s+(\d+)", Path(f"/proc/{process}/status").read_text())
    return 1024 * int(kilobytes)


@pytest.mark.parametrize("kind", _FLOODS)
def test_150_megabytes_of_errors_cost_the_host_under_20(tmp_path: Path, kind: str) -> None:
    with open_network(tmp_path) as network:
        rented = network.add("rented")
        write_false_agent(rented, _FLOOD.format(flood=_FLOODS[kind]))
        write_program(rented.home / "rsync", _RSYNC)
        script = launch_reporter(network, "--on rented:~/agent", "print('has started', flush=True)")
        script.read("rented: is ready")
        script.read("(?m)^has started")
        before = read_memory_bytes(script.process.pid, "VmRSS")
        (rented.home / "go").touch()
        script.read("rented: failed")
        memory_bytes = read_memory_bytes(script.process.pid, "VmHWM") - before
        end_reporter(network, script)
    logs = b"".join(path.read_bytes() for path in network.host.home.rglob("rented*.log*"))
    written = logs + script.output.encode()
    print(f"{memory_bytes:,} bytes of memory, and {len(written):,} on disk")  # noqa: T201
    assert memory_bytes + len(written) < 20_000_000
    assert not re.search(b"[\x1b\x07]", written)
    assert "Traceback" not in script.output


def test_launch_gives_one_code_that_ends_with_the_command(tmp_path: Path) -> None:
    def join(machine: str) -> Script:
        (folder := tmp_path / machine).mkdir(exist_ok=True)
        line = f"psyche-peer launch --home {folder}/home --join {codes[0]} echo.py once"
        return network.type(line, folder=folder)

    with open_network(tmp_path) as network:
        write_echo(network.project)
        rented = network.add("rented")
        write_false_agent(rented, _FEIGN_FAILURES)
        script = network.type("psyche-peer launch --on rented:~/agent echo.py")
        script.read("rented: failed: feigned")
        codes = (rented.home / "codes").read_text().split()
        assert len(codes) == 5
        assert len({parse_code(code).secret for code in codes}) == 1
        first = join("first")
        first.read("helps")
        assert join("second").process.wait(PATIENCE_S) == ExitCode.CONFIG
        for ended in (first, script):
            ended.process.send_signal(signal.SIGINT)
            ended.process.wait(PATIENCE_S)
        network.type("psyche-peer launch --resume echo.py").read("loads")
        assert join("first").process.wait(PATIENCE_S) == ExitCode.CONFIG
