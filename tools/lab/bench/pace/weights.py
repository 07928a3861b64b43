"""A Trainer with `launch --exchange weights`, on one and two peers, against the script alone."""

from __future__ import annotations

import json
import shutil
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from lab.bench.figures import Figure, Result, remember
from lab.bench.pace.workloads import LINKS, Machine
from lab.scripts.machines import Script, open_machines
from lab.wan.cable import limit_rate
from psyche_p2p.common import events
from psyche_p2p.node.storage.home import EVENTS
from psyche_p2p.observe.event_log import read_events

_SCRIPT = Path(__file__).with_name("paced_script.py")
_LEAST_SPEEDS = {1: 0.95, 2: 1.75}
_PATIENCE_S = 3600.0


@dataclass(frozen=True, slots=True)
class Row:
    """A script and its link. Its steps suffice for 15 rounds that hide the exchange."""

    millions: float
    step_s: float
    steps: int
    link: str = "loopback"
    most_added_s: float = 20.0
    """The bound on what starting and ending add to the script's own."""


ROWS = {
    "5.6m-0.4": Row(5.6, 0.4, steps=160),
    "5.6m-0.1": Row(5.6, 0.1, steps=720, link="20"),
    "110m-0.1": Row(110, 0.1, steps=3840, most_added_s=float("inf")),
}


def list_figures(name: str, machines: Sequence[Machine], folder: Path) -> Iterator[Figure]:
    """Measure a row. Speeds count steps, and the steady ones are those of the second half."""
    row = ROWS[name]

    def play(peers: int) -> Result:
        key = f"weights-{name}-{peers}"
        return remember(folder, key, partial(_play, row, machines, peers, folder / key))

    alone = play(peers=0)
    yield Figure(f"weights.{name}.alone.command", alone["command_s"], "s")
    for peers, least in _LEAST_SPEEDS.items():
        result = play(peers)
        label = f"weights.{name}.{peers}"
        steady = alone["steady_s"] / result["steady_s"]
        yield Figure(f"{label}.steady", steady, "times the steps", least=least)
        yield Figure(f"{label}.all_steps", alone["steps_s"] / result["steps_s"], "times the steps")
        yield Figure(f"{label}.rounds", result["rounds"], least=15)
        yield Figure(f"{label}.longest_share", result["share"], "steps")
        yield Figure(f"{label}.command", result["command_s"], "s")
        added_s = result["around_s"] - alone["around_s"]
        yield Figure(f"{label}.start_and_end", added_s, "s more", most=row.most_added_s)


def _play(row: Row, machines: Sequence[Machine], peers: int, folder: Path) -> Result:
    """Run the script on so many peers, or with 0 by itself."""
    shutil.rmtree(folder, ignore_errors=True)
    limit_rate([machine.plug for machine in machines], LINKS[row.link])
    words = (_SCRIPT, row.millions, row.step_s, row.steps)
    with open_machines(folder) as opened:

        def launch(name: str, machine: Machine, *flags: object) -> Script:
            listen = ("--listen", machine.plug.address)
            return opened.launch(name, *listen, *flags, *words, prefix=machine.command(()))

        began_s = time.monotonic()
        if peers:
            scripts = [launch("host", machines[0], "--exchange", "weights", "--machines", peers)]
        else:
            scripts = [opened.run("host", *words, prefix=machines[0].command(()))]
        if peers == 2:
            scripts.append(launch("guest", machines[1], "--join", scripts[0].code))
        for script in scripts:
            script.finish(_PATIENCE_S)
        command_s = time.monotonic() - began_s
    # The last step's number waits for the final weights, so it belongs to the ending.
    times_s = json.loads((folder / "host" / "steps.json").read_text())[:-1]
    steps_s = times_s[-1] - times_s[0]
    log = [each.event for each in read_events(folder / "host/home" / EVENTS)] if peers else []
    shares = (each.batch_end - each.batch_start for each in log if isinstance(each, events.Trained))
    return {
        "command_s": command_s,
        "steps_s": steps_s,
        "steady_s": times_s[-1] - times_s[len(times_s) // 2],
        "around_s": command_s - steps_s,
        "rounds": sum(isinstance(each, events.RoundClosed) for each in log),
        "share": max(shares, default=0),
    }
