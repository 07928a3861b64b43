"""The organizer's guide from the wheel, with nine homes on an emulated internet.

This keeps two cores busy for about a quarter of an hour.
"""

from __future__ import annotations

import ctypes
import re
import shutil
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from lab.attacks.catalogue import Attack, set_attack
from lab.localnet.outcome import find_differences
from lab.localnet.peer import Peer
from lab.nat.routers import Internet, Nat, why_unavailable

from psyche_p2p.common import events
from psyche_p2p.observe.event_log import read_events
from tests.networks.test_readme import watch
from tests.support.data.fineweb_hub import COMMIT, DATASET, FineWebHub, write_speeches
from tests.support.data.web_server import WebServer
from tests.support.paths import ROOT
from tests.support.readme import Machine, Terminal, wait_for_line
from tests.support.real_peers import TIMEOUT_S, wait_until
from tests.support.wheel import copy_source, install

_GUIDE = (ROOT / "docs/how-to/community.md").read_text()
_HOMES = {
    "organizer": Nat.PUBLIC,
    "anna": Nat.UPNP,
    "ben": Nat.UPNP,
    "cleo": Nat.PRESERVING,
    "dana": Nat.PRESERVING,
    "mirrored": Nat.PRESERVING,
    "crashing": Nat.UPNP,
    "cheating": Nat.PUBLIC,
    "late": Nat.SYMMETRIC,
}
_SMALL = (
    "--sequence-length 32 --batch-size 32 --tokens 20480 --set optimizer.local_steps=2 "
    "--set model.num_layers=1 --set model.hidden_size=24 --set model.intermediate_size=256"
)


def _read_command(pattern: str) -> str:
    return str(re.findall(rf"^ *(psyche-peer {pattern}.*)$", _GUIDE, re.MULTILINE)[0])


def _serve_data(internet: Internet, folder: Path) -> tuple[FineWebHub, WebServer]:
    """Start the Hub and a mirror on the last site. The calling thread stays in its namespace."""
    _, option, _ = internet.command(len(_HOMES), ())
    with Path(option.removeprefix("--net=")).open() as namespace:
        assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
    ip = internet.addresses[-1]
    return FineWebHub(folder / "hub", ip), WebServer(folder / "mirror", ip=ip)


class Community:
    """The members' machines. Only the real Hub's CDN needs no --allow-host."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self._enter = stack.enter_context
        copy_source(folder)
        programs = install(folder, "pip install .")
        self._internet = self._enter(Internet([*_HOMES.values(), Nat.PUBLIC]))
        with ThreadPoolExecutor(1) as thread:
            hub, self.mirror = thread.submit(_serve_data, self._internet, folder).result()
        stack.callback(hub.close)
        stack.callback(self.mirror.close)
        write_speeches(hub.folder, 4096)
        shutil.copytree(hub.folder, folder / "mirror" / DATASET / "resolve" / COMMIT)
        self.allow = f"--allow-host {hub.cdn.host}"
        self.machines: dict[str, Machine] = {}
        for site, name in enumerate(_HOMES):
            machine = Machine(self._internet.command(site, ()), folder / name, programs)
            del machine.environment["HF_HUB_OFFLINE"]
            server = self.mirror if name == "mirrored" else hub.site
            machine.environment["HF_ENDPOINT"] = server.address[:-1]
            self.machines[name] = machine
        self.machines["cheating"].environment["PYTHONPATH"] = str(ROOT / "tools")
        self.organizer = self.machines["organizer"]
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.peers: dict[str, Peer] = {}
        self._lines: dict[str, str] = {}

    def found(self) -> None:
        # As in the guide's trial of a group's network.
        create = _read_command("run create .* --out commons").replace("600m", "124m")
        self.organizer.do(f"{create} {_SMALL} {self.allow}")
        start = _read_command("start commons").replace("203.0.113.7", self._internet.addresses[0])
        self._start("organizer", start)
        wait_for_line(self.organizer, self.processes["organizer"], "(psyche-peer join)")

    def invite(self) -> str:
        output = self.organizer.do(_read_command("run invite --days"))
        return str(re.findall(r"psyche:\S{20,}", output)[0])

    def join(self, name: str, code: str, options: str = "") -> None:
        line = _read_command("join .* --name").replace("anna", name).replace("psyche:...", code)
        if name == "cheating":
            line = line.replace("psyche-peer", "python -m lab.attacks.byzantine_peer")
            line += " --home .psyche-p2p"
        self._start(name, f"{line} {options}")

    def restart(self, name: str, stdin: int = subprocess.DEVNULL) -> None:
        self.processes[name] = self._enter(self.machines[name].doing(self._lines[name], stdin))

    def wait(self, goal: str, is_reached: Callable[[], object]) -> None:
        wait_until(list(self.peers.values()), goal, is_reached)

    def wait_for_update(self, name: str) -> None:
        accepted = self.peers["organizer"].tally.accepted
        first = len(accepted)
        peer = self.peers[name].tally.peer
        self.wait(
            f"{name} trains", lambda: any(peer in accepted[i] for i in accepted if i >= first)
        )

    def _start(self, name: str, line: str) -> None:
        terminal = self._enter(closing(Terminal()))
        self._lines[name] = f"{line} {self.allow} --threads 1"
        self.restart(name, terminal.device)
        terminal.say_yes()
        self.peers[name] = self._enter(closing(watch(len(self.peers), self.machines[name])))


@pytest.fixture
def community(tmp_path: Path) -> Iterator[Community]:
    with ExitStack() as stack:
        yield Community(tmp_path, stack)


@pytest.mark.nightly
@pytest.mark.skipif(bool(why_unavailable()), reason=why_unavailable())
def test_eight_voters_finish_with_a_mirror_a_helper_a_crash_and_a_cheater(
    community: Community,
) -> None:
    community.found()
    codes = {name: community.invite() for name in list(_HOMES)[1:]}
    late_code = codes.pop("late")
    community.machines["late"].do(_read_command("doctor").replace("psyche:...", late_code))
    for name, code in codes.items():
        community.join(name, code)
    community.wait_for_update("mirrored")
    assert community.mirror.asked
    community.join("late", late_code, "--helper-fraction 0.5")
    community.wait_for_update("late")

    community.processes["crashing"].kill()
    cheater = community.peers["cheating"]
    set_attack(cheater.home, Attack.NEGATED)
    community.wait_for_update("anna")
    community.restart("crashing")
    community.wait("the cheater exits", community.processes.pop("cheating").poll)
    community.wait_for_update("crashing")
    organizer = community.organizer
    assert "helper" in organizer.do(_read_command("run status"))
    for name, process in community.processes.items():
        assert process.wait(TIMEOUT_S) == 0, community.machines[name].output.read_text()

    tallies = [community.peers[name].tally for name in community.processes]
    community.wait("all have finished", lambda: all(tally.finished_at for tally in tallies))
    assert find_differences(tallies) == []
    counts = tallies[0].verification.count_run()
    assert counts is not None
    assert list(counts.ejected) == [cheater.tally.peer]
    seen = (line.event for line in read_events(community.peers["organizer"].events_path))
    assert any(isinstance(event, events.RoundClosed) and event.shards > 1 for event in seen)
    community.machines["late"].do(_read_command("inspect log"))
    score = organizer.do(f"{_read_command('eval commons')} {community.allow}")
    assert float(re.findall(r": +loss (\S+),", score)[0]) < 10.7
