"""The host as the machines of `--on` see it: a port for their tunnels, and invitations."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from psyche_p2p.launch.launcher.codes import Code, format_code
from psyche_p2p.launch.launcher.host import Host
from psyche_p2p.launch.launcher.process import ChildScript
from psyche_p2p.launch.remote.messages import Invitation
from psyche_p2p.net.libp2p.daemon import Daemon
from psyche_p2p.net.libp2p.multiaddr import Multiaddr, parse_multiaddr

_LOOPBACKS = {"0.0.0.0": "127.0.0.1", "::": "::1"}


class HostView:
    """The host of `launch`, whose launcher listens already."""

    def __init__(self, home: Path, launcher: Host, script: ChildScript, daemon: Daemon) -> None:
        self.log_folder = home / "on"
        listen = daemon.listen[0]
        host = _LOOPBACKS.get(listen.host, listen.host)
        family = "ip6" if ":" in host else "ip4"
        self.address = parse_multiaddr(f"/{family}/{host}/tcp/{listen.port}")
        """The address at which a process of this machine reaches the launcher."""
        self._launcher = launcher
        self._script = script
        self._daemon = daemon
        self._codes = defaultdict[str, Code](launcher.issue_single_code)
        """One for each machine, however often it fails."""

    @property
    def is_finished(self) -> bool:
        return self._launcher.is_finished

    @property
    def awaited_machines(self) -> int | None:
        """The machines that the first step needs, the host included; None unless it waits."""
        machines = self._launcher.options.machines
        return machines if 1 + len(self._launcher.joined) < machines else None

    def interrupt(self) -> None:
        self._script.terminate()

    def invite(self, name: str, tunnel_port: int | None) -> Invitation:
        addresses, tunnel = _list_routes(self.address, self._daemon.addresses(), tunnel_port)
        code = self._codes[name]
        codes = {str(each): format_code(replace(code, addresses=(each,))) for each in addresses}
        return Invitation(codes, tunnel)


def _list_routes(
    local: Multiaddr, own: Sequence[Multiaddr], tunnel_port: int | None
) -> tuple[list[Multiaddr], str | None]:
    """Return the addresses at which a machine may reach the host, and its tunnel among them."""
    if tunnel_port is None:
        return [local], None
    tunnel = f"/ip4/127.0.0.1/tcp/{tunnel_port}"
    direct = [address for address in own if not (address.ip and address.ip.is_loopback)]
    return [*direct, parse_multiaddr(tunnel)], tunnel
