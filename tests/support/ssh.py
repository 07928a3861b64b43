"""A user's machines with real OpenSSH and rsync, on a switch that leads nowhere else.

Each has a network namespace, and an /etc/passwd that gives it a home directory of its own. So ssh
finds its configuration and keys where it always does. No other machine can see the host's files.
"""

from __future__ import annotations

import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest
from huggingface_hub.constants import HF_HUB_CACHE
from lab.scripts.machines import PATIENCE_S, Script
from lab.wan import cable

_MISSING = [name for name in ("ssh", "sshd", "rsync", "nft") if shutil.which(name) is None]
_REASON = cable.why_unavailable() or (f"missing: {', '.join(_MISSING)}" if _MISSING else "")
needs_ssh = pytest.mark.skipif(bool(_REASON), reason=_REASON)
_PROGRAMS = Path(sys.executable).parent
_ONLY_SSH = """
table inet wall { chain input {
    type filter hook input priority filter; policy drop;
    iif lo accept; ct state established accept; ip saddr 10.79.0.1 tcp dport 22 accept;
}; }
"""


@dataclass(frozen=True)
class Computer:
    home: Path
    address: str
    holder: int
    """The process that holds its network namespace."""

    @property
    def prefix(self) -> list[str]:
        return ["nsenter", f"--net=/proc/{self.holder}/ns/net"]

    def command(self, line: str) -> list[str]:
        enter = [*self.prefix, "unshare", "--mount", "sh", "-ec"]
        return [*enter, f"mount --bind {self.home}/.passwd /etc/passwd; {line}"]

    def do(self, line: str) -> None:
        subprocess.run(self.command(line), check=True)

    def list_processes(self) -> list[psutil.Process]:
        namespace = Path(f"/proc/{self.holder}/ns/net").readlink()
        found = []
        for process in psutil.process_iter(["name", "cmdline"]):
            with suppress(OSError):
                if Path(f"/proc/{process.pid}/ns/net").readlink() == namespace:
                    found.append(process)
        return [process for process in found if process.pid != self.holder]

    def list_commands(self) -> list[str]:
        """Return the command lines of all but sshd."""
        infos = (process.info for process in self.list_processes())
        return [" ".join(i["cmdline"] or ()) for i in infos if not i["name"].startswith("sshd")]

    def count_read_bytes(self) -> int:
        """Return what its processes have read so far, with those of their children that ended."""
        total = 0
        for process in self.list_processes():
            if not process.info["name"].startswith("sshd"):  # which counts earlier sessions
                with suppress(psutil.NoSuchProcess):
                    total += process.io_counters().read_chars
        return total

    def cut_power(self) -> None:
        self._signal_all(signal.SIGKILL)

    @contextmanager
    def sleeping(self) -> Iterator[None]:
        """Close the lid: nothing runs, and the kernel answers no packet."""
        self.do("ip link set wire down")
        self._signal_all(signal.SIGSTOP)
        try:
            yield
        finally:
            self._signal_all(signal.SIGCONT)
            self.do("ip link set wire up")

    def _signal_all(self, number: signal.Signals) -> None:
        for process in self.list_processes():
            with suppress(psutil.NoSuchProcess):
                process.send_signal(number)

    @property
    def work(self) -> Path:
        """The working directory of its only worker of `launch --on`."""
        (folder,) = self.home.glob(".cache/psyche-p2p/on/*/work")
        return folder


class Network:
    """The host, with an empty directory `project`, and the machines that are added."""

    def __init__(self, root: Path, stack: ExitStack, programs: Path, *, has_only_ssh: bool) -> None:
        self._root = root
        self._stack = stack
        self._programs = programs
        self._has_only_ssh = has_only_ssh
        self._count = 0
        self._variables = {
            "HF_HUB_CACHE": HF_HUB_CACHE,
            "HF_HUB_OFFLINE": "1",
            "OMP_NUM_THREADS": "1",
        }
        if programs == _PROGRAMS:
            self._variables["PYTHONPATH"] = os.environ["PYTHONPATH"]
        self._switch = self._make_computer("switch", "")
        self._switch.do("ip link add switch up type bridge")
        self.host = self._plug_in("host")
        self.project = self.host.home / "project"
        self.project.mkdir()

    def _make_computer(self, name: str, address: str) -> Computer:
        home = self._root / name
        (home / ".ssh").mkdir(parents=True)
        users = f"root:*:0:0::{home}:/bin/bash\nsshd:*:103:65534::/run/sshd:/bin/false\n"
        (home / ".passwd").write_text(users)
        return Computer(home, address, cable.hold_namespace(self._stack))

    def _plug_in(self, name: str) -> Computer:
        self._count += 1
        computer = self._make_computer(name, f"10.79.0.{self._count}")
        self._switch.do(
            f"ip link add port{self._count} up master switch type veth "
            f"peer name wire netns {computer.holder}"
        )
        computer.do(
            f"ip link set lo up; ip address add {computer.address}/24 dev wire; "
            "ip link set wire up; "
            f"ssh-keygen -q -t ed25519 -N '' -f {computer.home}/.ssh/id_ed25519"
        )
        if self._has_only_ssh:
            computer.do(f"nft '{_ONLY_SSH}'")
        return computer

    def add(
        self, name: str, settings: Sequence[str] = (), mounts: str = ":", *, is_on_path: bool = True
    ) -> Computer:
        """Add a machine that knows the host's key.

        Its installation is on the PATH of interactive shells, as conda's is, or else in ~/psyche.
        """
        computer = self._plug_in(name)
        own = computer.home / ".ssh"
        hosts = self.host.home / ".ssh"
        shutil.copy(hosts / "id_ed25519.pub", own / "authorized_keys")
        with (hosts / "known_hosts").open("a") as file:
            file.write(f"{computer.address} {(own / 'id_ed25519.pub').read_text()}")
        self.configure_ssh(f"Host {name}\n  HostName {computer.address}")
        lines = (*settings, f"HostKey {own}/id_ed25519", "StrictModes no", "PidFile none")
        (own / "sshd_config").write_text("\n".join(lines))
        export = shlex.join(["export", *(f"{k}={v}" for k, v in self._variables.items())])
        if is_on_path:
            export += f" PATH={self._programs}:$PATH"
            profile = f"echo Welcome\ncase $- in *i*) {export};; esac\n"
            (computer.home / ".profile").write_text(profile)
        else:
            python = computer.home / "psyche" / "bin" / "python"
            python.parent.mkdir(parents=True)
            python.write_text(f'#!/bin/sh\n{export}\nexec {sys.executable} "$@"\n')
            python.chmod(0o755)
        self.start_sshd(computer, mounts)
        return computer

    def configure_ssh(self, text: str) -> None:
        """Append to the host's ~/.ssh/config."""
        with (self.host.home / ".ssh" / "config").open("a") as file:
            file.write(f"{text}\n")

    def start_sshd(self, computer: Computer, mounts: str = ":") -> None:
        computer.do(
            f"mount -t tmpfs none /run; mkdir /run/sshd; mount -t tmpfs none {self.host.home}; "
            f"cd {computer.home}; {mounts}; {shutil.which('sshd')} -f $PWD/.ssh/sshd_config"
        )

    def type(self, line: str, terminal: int | None = None, folder: Path | None = None) -> Script:
        """Start a line for bash in the host's project. A single command replaces that shell.

        Its log is in `folder`, or else in the host's home.
        """
        home = self.host.home
        folder = folder or home
        path = f"{self._programs}:{os.environ['PATH']}"
        (folder / "log").unlink(missing_ok=True)
        shell = "setsid bash" if terminal is None else "setsid --ctty bash"
        with (folder / "log").open("w") as log:
            process = subprocess.Popen(
                self.host.command(f"exec {shell} -c {shlex.quote(line)}"),
                cwd=self.project,
                env=self._variables | {"HOME": str(home), "PATH": path},
                stdin=subprocess.DEVNULL if terminal is None else terminal,
                stdout=log,
                stderr=log,
            )
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return Script(process, folder)


@contextmanager
def open_network(
    root: Path, programs: Path = _PROGRAMS, *, has_only_ssh: bool = False
) -> Iterator[Network]:
    """Yield a LAN or, with `has_only_ssh`, machines that let in nothing but the host's ssh."""
    with ExitStack() as stack:
        yield Network(root, stack, programs, has_only_ssh=has_only_ssh)


def wait_until(is_reached: Callable[[], object], patience_s: float = PATIENCE_S) -> float:
    """Return the seconds until something is true."""
    began_s = time.monotonic()
    while not is_reached():
        assert time.monotonic() - began_s < patience_s
        time.sleep(0.5)
    return time.monotonic() - began_s
