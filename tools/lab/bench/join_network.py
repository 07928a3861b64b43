"""Donors and a newcomer behind emulated links, and what a join took."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from typing_extensions import Self

from lab.bench.join_peers import NEWCOMER, PreparedRun, Request
from lab.bench.transfer_peer import identity_of
from psyche_p2p.localnet.wan.links import PathProfile
from psyche_p2p.localnet.wan.network import Wan

_PEERS = (sys.executable, "-m", "lab.bench.join_peers")
_GIVE_UP_S = 240.0
_MTU = 9000
"""One core in Python carries no more full packets of 1500 bytes than these links need."""


class Child:
    """A process that talks in lines of JSON."""

    def __init__(self, words: Sequence[str]) -> None:
        pipe = subprocess.PIPE
        self._process = subprocess.Popen(words, stdin=pipe, stdout=pipe, text=True)
        self._alarm = threading.Timer(_GIVE_UP_S, self._process.kill)
        self._alarm.start()

    def read(self) -> dict[str, Any] | None:
        """Its next line; None when it has ended."""
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        return json.loads(line) if line else None

    def kill(self) -> None:
        """As the kernel's out-of-memory killer would."""
        self._process.send_signal(signal.SIGKILL)

    def freeze(self) -> None:
        """It holds its connections, and does nothing any more."""
        self._process.send_signal(signal.SIGSTOP)

    def end(self) -> None:
        self._alarm.cancel()
        self._process.kill()
        self._process.communicate()


@dataclass(frozen=True)
class Donor:
    """A donor's process and where it is."""

    name: str
    child: Child
    address: str


@dataclass(frozen=True)
class Joined:
    """What is known of a join that has ended, or (without seconds) was cut short."""

    seconds: float
    cpu_s: float
    size_bytes: int
    arrived_s: float
    """From the first chunk to the last."""
    given: dict[str, int]
    """Chunks, by donor."""
    here_at_first: int
    """Chunks, when the first came."""


class JoinNetwork:
    """A newcomer, behind the first link, and a donor behind each other one."""

    def __init__(self, run: PreparedRun, folder: Path, links: Sequence[PathProfile]) -> None:
        self._run = run
        self._folder = folder
        self._wan = Wan(links, mtu=_MTU)
        self._stack = ExitStack()
        self.donors: list[Donor] = []

    def __enter__(self) -> Self:
        self._stack.enter_context(self._wan)
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()
        shutil.rmtree(self._folder, ignore_errors=True)

    def start_donors(self, lies_after: int | None = None) -> None:
        """All of them; the first lies after so many honest chunks."""
        for number, host in enumerate(self._wan.addresses[1:]):
            name, place = f"donor {number}", self._folder / f"donor-{number}"
            shutil.copytree(self._run.store, place, copy_function=os.link)
            lies = lies_after if number == 0 else None
            request = Request(str(self._run.folder), name, host, str(place), {}, lies)
            child = self._start("donor", request, number + 1)
            said = child.read()
            assert said is not None, f"{name} did not start"
            self.donors.append(Donor(name, child, f"{host}:{said['port']}"))

    def join(
        self, *, from_first: int | None = None, half_way: Callable[[], None] | None = None
    ) -> Joined:
        """Have the newcomer fetch the parameters; half way through, do something to somebody."""
        donors = {one.name: one.address for one in self.donors[:from_first]}
        folder, host = str(self._folder / NEWCOMER), self._wan.addresses[0]
        request = Request(str(self._run.folder), NEWCOMER, host, folder, donors)
        child = self._start(NEWCOMER, request, 0)
        lines: list[dict[str, Any]] = []
        while (line := child.read()) is not None:
            lines.append(line)
            if half_way and 2 * line.get("chunks_here", 0) >= line.get("chunks_total", 1 << 40):
                half_way()
                half_way = None
        return self._joined(lines)

    def forget(self) -> None:
        """The next newcomer has nothing."""
        shutil.rmtree(self._folder / NEWCOMER, ignore_errors=True)

    def _start(self, role: str, request: Request, peer: int) -> Child:
        words = self._wan.command(peer, [*_PEERS, role, json.dumps(asdict(request))])
        child = Child(words)
        self._stack.callback(child.end)
        return child

    def _joined(self, lines: list[dict[str, Any]]) -> Joined:
        nothing: dict[str, Any] = {"at_s": 0.0, "sources": (), "chunks_given": (), "chunks_here": 0}
        arriving = [line for line in lines if line.get("event") == "parameters_arriving"]
        first, last = arriving[0] if arriving else nothing, arriving[-1] if arriving else nothing
        names = {identity_of(one.name).peer_id: one.name for one in self.donors}
        given = zip(last["sources"], last["chunks_given"], strict=True)
        ended = lines[-1] if "seconds" in lines[-1] else {}
        return Joined(
            seconds=ended.get("seconds", float("nan")),
            cpu_s=ended.get("cpu_s", float("nan")),
            size_bytes=ended.get("size_bytes", 0),
            arrived_s=last["at_s"] - first["at_s"],
            given={names[peer]: chunks for peer, chunks in given},
            here_at_first=first["chunks_here"],
        )
