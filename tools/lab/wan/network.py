"""An emulated network as one object: start it, run commands at its peers, close it.

    with Wan([PathProfile(delay_ms=25, loss=0.005)] * 3) as wan:
        subprocess.run(wan.command(0, ["ping", "-c3", wan.addresses[1]]))

Peers see nothing but each other and their own loopback; they share the file system, so files, pipes
and Unix sockets reach them from outside. For asyncio: `command` only builds an argument list.
"""

import json
import os
import platform
import shutil
import subprocess
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any, Self

from lab.wan.links import Counters, PathProfile
from lab.wan.switch import MAX_PEERS, TUN_DEVICE, address_of, kill_everyone_in
from psyche_p2p.common.child import module_command
from psyche_p2p.common.errors import ResourceError

DEFAULT_MTU = 1500
_CLOSE_S = 15.0


def why_unavailable() -> str:
    """Return why network namespaces are unavailable here, or an empty string."""
    if platform.system() != "Linux":
        return "network namespaces exist only on Linux"
    if os.geteuid() != 0:
        return "network namespaces need root"
    if not TUN_DEVICE.exists():
        return f"{TUN_DEVICE} is missing (modprobe tun, or give it to the container)"
    if shutil.which("nsenter") is None or shutil.which("unshare") is None:
        return "nsenter and unshare are missing (install util-linux)"
    trial = subprocess.run(["unshare", "--net", "true"], capture_output=True, check=False)
    if trial.returncode != 0:
        return "this machine does not let root make network namespaces"
    return ""


class Wan:
    """Peers behind slow links, each in a network namespace of its own."""

    def __init__(
        self,
        profiles: Sequence[PathProfile],
        *,
        mtu: int = DEFAULT_MTU,
        seed: int = 0,
        prefix: str = "10.77",
    ) -> None:
        """`prefix` is the first half of every address; no packet leaves the namespaces."""
        if not 1 <= len(profiles) <= MAX_PEERS:
            raise ValueError(f"an emulated network has 1 to {MAX_PEERS} peers")
        links = [asdict(profile) for profile in profiles]
        self._request = {"profiles": links, "mtu": mtu, "seed": seed, "prefix": prefix}
        self.addresses = tuple(address_of(peer, prefix) for peer in range(len(profiles)))
        self.counters: Counters | None = None
        """Packet counters, available once the network is closed."""
        self._switch: subprocess.Popen[str] | None = None
        self._namespaces: list[tuple[int, int]] = []

    def __enter__(self) -> Self:
        reason = why_unavailable()
        if reason:
            raise ResourceError(f"cannot emulate a network: {reason}", "run it as root on Linux")
        self._switch = subprocess.Popen(
            [*module_command("lab.wan.switch"), json.dumps(self._request)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        ready = self._read_line()
        if "namespaces" not in ready:
            self.close()
            raise ResourceError(f"cannot emulate a network: {ready.get('error', 'switch died')}")
        self._namespaces = [(descriptor, inode) for descriptor, inode in ready["namespaces"]]
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def switch_pid(self) -> int:
        """The pid of the switch process."""
        assert self._switch is not None, "the network has not been started"
        return self._switch.pid

    def get_host(self, peer: int) -> str:
        """Return the address of a peer's interface."""
        return self.addresses[peer]

    def command(self, peer: int, arguments: Sequence[str]) -> list[str]:
        """Return the command that runs `arguments` in this peer's namespace."""
        descriptor, _ = self._namespaces[peer]
        return ["nsenter", f"--net=/proc/{self.switch_pid}/fd/{descriptor}", "--", *arguments]

    def close(self) -> None:
        """Kill all processes in the network, and tear it down."""
        if self._switch is None or self._switch.stdin is None:
            return
        self._switch.stdin.close()
        try:
            self._switch.wait(_CLOSE_S)
        except subprocess.TimeoutExpired:
            self._switch.kill()
            self._switch.wait()
        last = self._read_line()
        if "counters" in last:
            self.counters = Counters(**last["counters"])
        kill_everyone_in(frozenset(inode for _, inode in self._namespaces))
        if self._switch.stdout is not None:
            self._switch.stdout.close()
        self._switch = None

    def _read_line(self) -> dict[str, Any]:
        assert self._switch is not None
        assert self._switch.stdout is not None
        line = self._switch.stdout.readline()
        answer: dict[str, Any] = json.loads(line) if line else {}
        return answer
