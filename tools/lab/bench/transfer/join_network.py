"""Donors and a joining peer behind emulated links, for `tools/bench join`."""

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

from lab.bench.transfer.join_peers import JOINER, PreparedRun, Request
from lab.bench.transfer.peer import identity_of
from lab.wan.links import PathProfile
from lab.wan.network import Wan
from psyche_p2p.common.events import WeightsDownloadProgressed

_PEERS = (sys.executable, "-m", "lab.bench.transfer.join_peers")
_GIVE_UP_S = 240.0
_MTU = 9000
"""Jumbo frames: one Python core cannot switch 1500-byte packets faster than these links need."""


class Child:
    """A subprocess that reports in JSON lines."""

    def __init__(self, command: Sequence[str]) -> None:
        pipe = subprocess.PIPE
        self._process = subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True)
        self._alarm = threading.Timer(_GIVE_UP_S, self._process.kill)
        self._alarm.start()

    def read(self) -> dict[str, Any] | None:
        """Return the next line, or None once the process has exited."""
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        return json.loads(line) if line else None

    def kill(self) -> None:
        """Send SIGKILL, as the OOM killer would."""
        self._process.send_signal(signal.SIGKILL)

    def freeze(self) -> None:
        """Send SIGSTOP: the connections stay open but go silent."""
        self._process.send_signal(signal.SIGSTOP)

    def end(self) -> None:
        self._alarm.cancel()
        self._process.kill()
        self._process.communicate()


@dataclass(frozen=True)
class Donor:
    """A donor's process and address."""

    name: str
    child: Child
    address: str


@dataclass(frozen=True)
class Joined:
    """Measurements of one join; `seconds` is NaN if it was cut short."""

    seconds: float
    cpu_s: float
    size_bytes: int
    arrived_s: float
    """Time from the first chunk to the last."""
    given: dict[str, int]
    """Number of chunks by donor."""
    here_at_first: int
    """Number of chunks held at the first progress event."""


class JoinNetwork:
    """A joining peer behind the first link, and a donor behind each other link."""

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

    def start_donors(self, corrupts_after: int | None = None) -> None:
        """Start all donors; the first corrupts its chunks after `corrupts_after` good ones."""
        for number, host in enumerate(self._wan.addresses[1:]):
            name, place = f"donor {number}", self._folder / f"donor-{number}"
            shutil.copytree(self._run.store, place, copy_function=os.link)
            corrupts = corrupts_after if number == 0 else None
            request = Request(str(self._run.folder), name, host, str(place), {}, corrupts)
            child = self._start("donor", request, number + 1)
            ready = child.read()
            assert ready is not None, f"{name} did not start"
            self.donors.append(Donor(name, child, ready["address"]))

    def join(
        self, *, from_first: int | None = None, half_way: Callable[[], None] | None = None
    ) -> Joined:
        """Let the joining peer fetch the weights, and call `half_way` at 50%."""
        donors = {donor.name: donor.address for donor in self.donors[:from_first]}
        folder, host = str(self._folder / JOINER), self._wan.addresses[0]
        request = Request(str(self._run.folder), JOINER, host, folder, donors)
        child = self._start(JOINER, request, 0)
        lines: list[dict[str, Any]] = []
        while (line := child.read()) is not None:
            lines.append(line)
            if half_way and 2 * line.get("chunks_here", 0) >= line.get("chunks_total", 1 << 40):
                half_way()
                half_way = None
        return self._joined(lines)

    def forget(self) -> None:
        """Delete the joining peer's store, so that the next join starts empty."""
        shutil.rmtree(self._folder / JOINER, ignore_errors=True)

    def _start(self, role: str, request: Request, peer: int) -> Child:
        command = self._wan.command(peer, [*_PEERS, role, json.dumps(asdict(request))])
        child = Child(command)
        self._stack.callback(child.end)
        return child

    def _joined(self, lines: list[dict[str, Any]]) -> Joined:
        nothing: dict[str, Any] = {"at_s": 0.0, "sources": (), "chunks_given": (), "chunks_here": 0}
        arriving = [line for line in lines if line.get("event") == WeightsDownloadProgressed.NAME]
        first, last = arriving[0] if arriving else nothing, arriving[-1] if arriving else nothing
        names = {identity_of(donor.name).peer_id: donor.name for donor in self.donors}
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
