"""A script's host stops, is damaged or dies, on real processes. Advice is followed verbatim."""

from __future__ import annotations

import re
import shutil
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from lab.scripts.machines import PATIENCE_S, Machines, Script, open_machines

from tests.support.scripts import cut_power

_STEPS = 100
_SCRIPT = "../loop.py"
_LOOP = f"""
import os, sys, time, torch, psyche_p2p

model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
adamw = torch.optim.AdamW(model.parameters(), lr=1.0, weight_decay=0)
sampler = psyche_p2p.Sampler(range(8 * {_STEPS} // (2 if sys.argv[1:] else 1)), 8, shuffle=False)
optimizer = psyche_p2p.Optimizer(model, adamw, sampler, steps=len(sampler))
for rows in sampler:
    time.sleep(0 if os.path.exists("../hurry") else 0.1 * len(rows))
    (-model.weight.sum()).backward()
    if optimizer.steps_done:
        weight = round(model.weight.item())
        print(f"step {{optimizer.steps_done}} weight {{weight}} row {{rows[0]}}.", flush=True)
    optimizer.step()
    optimizer.zero_grad()
print("result", model.weight.item())
"""
"""Its gradient is constant, so its weight counts the steps. An argument gives it other data."""
_STEP = r"step (\d+) weight (\d+) row (\d+)\."


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    (tmp_path / "loop.py").write_text(_LOOP)
    with open_machines(tmp_path) as opened:
        yield opened


def start_pair(machines: Machines, *, own_data: bool = False) -> tuple[Script, Script]:
    host = machines.launch("host", "--machines", 2, _SCRIPT)
    words = ("--own-data", _SCRIPT, "half") if own_data else (_SCRIPT,)
    guest = machines.launch("guest", "--join", host.code, *words)
    guest.read(r"step \d\d ")
    return host, guest


def list_steps(script: Script) -> list[tuple[int, ...]]:
    script.read(_STEP)
    return [tuple(map(int, found)) for found in re.findall(_STEP, script.output)]


def wait_for_training(script: Script, after: str) -> None:
    """Wait for more steps than rehearsals or rounds in flight could explain."""
    script.read(f"(?s){after}(.*?{_STEP}){{4}}")


def interrupt(script: Script) -> None:
    script.process.send_signal(signal.SIGINT)
    script.process.wait(PATIENCE_S)


def follow_advice(machines: Machines, stalled: Script, last_step: int) -> tuple[Script, str]:
    """Return the script that resumes a stalled one's run, and what `run continue` has said."""
    name = stalled.folder.name
    advised = machines.shell(name, stalled.read(r"run stalled.*(psyche-peer run continue.*)\n"))
    advised.finish()
    stalled.process.wait(PATIENCE_S)
    said = advised.output
    kept = int(advised.read(r"weights after (\d+) of"))
    assert last_step - 1 <= kept <= last_step + 1  # two steps are in flight
    resumed = machines.shell(name, advised.read("resume it with: (.*)"))
    assert list_steps(resumed)[0] == (kept, kept, 8 * kept)
    return resumed, said


def finish(*scripts: Script) -> None:
    (scripts[0].folder.parent / "hurry").touch()
    for script in scripts:
        script.finish()
    (result,) = {script.read(r"result (\d.*)") for script in scripts}
    assert _STEPS <= round(float(result)) <= _STEPS + 2  # rows dealt again add up to two steps


def test_host_that_stopped_first_resumes_alone(
    machines: Machines, record_property: Callable[[str, object], None]
) -> None:
    host, guest = start_pair(machines)
    interrupt(host)
    interrupt(guest)
    began_s = time.monotonic()
    host = machines.launch("host", "--machines", 2, _SCRIPT)
    host.read(_STEP)
    took_s = time.monotonic() - began_s
    record_property("restart_s", took_s)
    assert took_s <= 20
    finish(host)


def test_guest_waits_for_its_paused_host(machines: Machines) -> None:
    host, guest = start_pair(machines)
    interrupt(host)
    host.read("the run is paused")
    guest.read("waiting for host, which decides this run")
    host = machines.launch("host", "--machines", 2, _SCRIPT)
    wait_for_training(guest, after="which decides this run")
    finish(host, guest)


def test_host_with_a_damaged_wal_continues_and_its_guest_follows(machines: Machines) -> None:
    host, guest = start_pair(machines, own_data=True)
    cut_power(host)
    last_step, *_ = list_steps(host)[-1]
    (wal,) = host.folder.glob("home/runs/*/wal")
    wal.write_bytes(bytes(wal.stat().st_size))
    host = machines.launch("host", _SCRIPT)
    host.read("a damaged record")
    host, _ = follow_advice(machines, host, last_step)
    wait_for_training(guest, after="moving to the owner's later run")
    finish(host, guest)


@pytest.mark.parametrize("own_data", [False, True], ids=["same data", "own data"])
def test_guest_of_a_dead_host_continues(machines: Machines, own_data: bool) -> None:
    host, guest = start_pair(machines, own_data=own_data)
    cut_power(host)
    guest.read("which decides this run")
    last_step, *_ = list_steps(guest)[-1]
    (record,) = guest.folder.glob("home/runs/*/script.json")
    assert host.code not in record.read_text()
    guest, said = follow_advice(machines, guest, last_step)
    assert ("warning: this machine has its own data" in said) == own_data
    finish(guest)


def test_successor_keeps_the_exchange_of_weights_and_the_steps(machines: Machines) -> None:
    host = machines.launch("host", "--machines", 2, "--exchange", "weights", _SCRIPT)
    guest = machines.launch("guest", "--join", host.code, _SCRIPT)
    guest.read(r"step [2-9]\d ")
    cut_power(host)
    advised = machines.shell("guest", guest.read(r"run stalled.*(psyche-peer run continue.*)\n"))
    advised.finish()
    guest.process.wait(PATIENCE_S)
    kept = int(advised.read(r"weights after (\d+) of"))
    (guest.folder.parent / "hurry").touch()
    resumed = machines.shell("guest", advised.read("resume it with: (.*)"))
    resumed.finish()
    step, weight, row = list_steps(resumed)[0]
    assert (step, row) == (kept, 8 * kept)
    assert weight == pytest.approx(kept, abs=2)
    result = float(resumed.read(r"result (\d.*)"))
    assert result == pytest.approx(_STEPS - 7.5, abs=2), "a fresh optimizer warms up for 16 steps"


def refuse(machines: Machines, name: str, line: str, pattern: str = "psyche-peer .*") -> str:
    """Return the advice in a command's error."""
    refused = machines.shell(name, line)
    assert refused.process.wait(PATIENCE_S), refused.output
    return refused.read(f"error: .*({pattern})")


def test_commands_for_built_in_runs_lead_to_those_for_scripts(machines: Machines) -> None:
    host = machines.launch("host", "--machines", 2, _SCRIPT)
    place = "--home home --listen 127.0.0.1"
    join = f"psyche-peer join {host.code} --yes {place}"
    (advice,) = {refuse(machines, "guest", line) for line in (f"{join} --follow", join)}
    guest = machines.shell("guest", advice.replace("CODE SCRIPT", f"{host.code} {place} {_SCRIPT}"))
    guest.read(r"step \d\d ")

    home = f"--home {host.folder / 'home'}"
    machines.shell("beside", f"psyche-peer run amend --pause {home}").finish()  # or it might end
    machines.shell(
        "beside", refuse(machines, "beside", f"psyche-peer inspect audit {home}")
    ).finish()
    advice = refuse(machines, "beside", f"psyche-peer run rewind 5 {home}")
    advised = machines.shell("beside", f"{advice.replace('OUTPUT_DIR', str(host.folder))} {home}")
    advised.finish()
    host.process.wait(PATIENCE_S)
    host = machines.shell("host", advised.read("resume it with: (.*)"))
    assert list_steps(host)[0] == (5, 5, 40)
    guest.read("goes back to step 5.*start it again")
    finish(host, guest)


def test_former_host_joins_its_guests_successor(machines: Machines) -> None:
    host, guest = start_pair(machines)
    cut_power(host)
    guest.read("which decides this run")
    guest, _ = follow_advice(machines, guest, list_steps(guest)[-1][0])
    amend = f"psyche-peer run amend --home {guest.folder / 'home'}"
    machines.shell("beside", f"{amend} --pause").finish()  # or it might end too soon
    host = machines.launch("host", _SCRIPT)
    advice = host.read("to_join=(.*) SCRIPT")
    interrupt(host)
    host = machines.shell("host", f"{advice} --listen 127.0.0.1 {_SCRIPT}")
    host.read("paused, until")
    machines.shell("beside", f"{amend} --resume").finish()
    wait_for_training(host, after="paused, until")
    finish(guest, host)


def test_unfinished_run_gives_way_to_one_that_exchanges_weights(
    machines: Machines, tmp_path: Path
) -> None:
    host = machines.launch("host", _SCRIPT)
    host.read(_STEP)
    interrupt(host)
    (tmp_path / "loop.py").write_text(_LOOP.replace("AdamW", "SGD"))
    words = ("--exchange", "weights", _SCRIPT)
    host = machines.launch("host", *words)
    assert host.process.wait(PATIENCE_S)
    shutil.rmtree(host.read("to switch, stop this script and delete '(.*)'"))
    finish(machines.launch("host", *words))
