"""A user's machines with real OpenSSH, on a switch that leads nowhere else.

Each has a network namespace, and an /etc/passwd that gives it a home directory of its own. So ssh
finds its configuration and keys where it always does.
"""

import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest
from lab.wan import cable

_MISSING = [name for name in ("ssh", "sshd", "nft") if shutil.which(name) is None]
_REASON = cable.why_unavailable() or (f"missing: {', '.join(_MISSING)}" if _MISSING else "")
needs_ssh = pytest.mark.skipif(bool(_REASON), reason=_REASON)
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

    def _list_processes(self) -> list[psutil.Process]:
        namespace = Path(f"/proc/{self.holder}/ns/net").readlink()
        found = []
        for process in psutil.process_iter():
            with suppress(OSError):
                if Path(f"/proc/{process.pid}/ns/net").readlink() == namespace:
                    found.append(process)
        return [process for process in found if process.pid != self.holder]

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
        for process in self._list_processes():
            with suppress(psutil.NoSuchProcess):
                process.send_signal(number)


class Network:
    """The host, and the machines that are added."""

    def __init__(self, root: Path, stack: ExitStack, *, has_only_ssh: bool) -> None:
        self._root = root
        self._stack = stack
        self._has_only_ssh = has_only_ssh
        self._count = 0
        self._switch = self._make_computer("switch", "")
        self._switch.do("ip link add switch up type bridge")
        self.host = self._plug_in("host")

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

    def add(self, name: str) -> Computer:
        """Add a machine at which the host can log in by this name."""
        computer = self._plug_in(name)
        own = computer.home / ".ssh"
        hosts = self.host.home / ".ssh"
        shutil.copy(hosts / "id_ed25519.pub", own / "authorized_keys")
        with (hosts / "known_hosts").open("a") as file:
            file.write(f"{computer.address} {(own / 'id_ed25519.pub').read_text()}")
        with (hosts / "config").open("a") as file:
            file.write(f"Host {name}\n  HostName {computer.address}\n")
        lines = (f"HostKey {own}/id_ed25519", "StrictModes no", "PidFile none")
        (own / "sshd_config").write_text("\n".join(lines))
        computer.do(
            "mount -t tmpfs none /run; mkdir /run/sshd; "
            f"{shutil.which('sshd')} -f {own}/sshd_config"
        )
        return computer

    def type(self, line: str) -> subprocess.Popen[bytes]:
        """Start a command on the host."""
        process = subprocess.Popen(
            self.host.command(f"exec setsid {line}"),
            env={"HOME": str(self.host.home), "PATH": os.environ["PATH"]},
            stdin=subprocess.DEVNULL,
        )
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process


@contextmanager
def open_network(root: Path, *, has_only_ssh: bool = False) -> Iterator[Network]:
    """Yield a LAN or, with `has_only_ssh`, machines that let in nothing but the host's ssh."""
    with ExitStack() as stack:
        yield Network(root, stack, has_only_ssh=has_only_ssh)
