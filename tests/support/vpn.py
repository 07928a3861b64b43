"""A real WireGuard VPN between the sites of an emulated internet."""

import secrets
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from lab.nat import routers

from psyche_p2p.net.libp2p.launch import with_parent_death_signal

_PROGRAMS = ("wg", "wireguard-go")
"""WireGuard in user space, as in Tailscale, so that no kernel module is needed."""
_SUBNET = "10.8.0"
_PORT = 51820


def why_unavailable() -> str:
    """Return why a VPN cannot be built here, or an empty string."""
    if not all(map(shutil.which, _PROGRAMS)):
        return "a VPN needs the packages wireguard-tools and wireguard-go"
    return routers.why_unavailable()


@contextmanager
def open_vpn(internet: routers.Internet, folder: Path) -> Iterator[list[str]]:
    """Connect all sites through the last, which must be public, and yield their VPN addresses."""
    sites = range(len(internet.addresses))
    *clients, server = sites
    hosts = [f"{_SUBNET}.{site + 1}" for site in sites]
    key_files = [folder / f"wireguard{site}.key" for site in sites]
    public_keys = [
        internet.run(site, "umask 077", f"wg genkey | tee '{key_files[site]}' | wg pubkey").strip()
        for site in sites
    ]
    to_clients = " ".join(f"peer {public_keys[site]} allowed-ips {hosts[site]}" for site in clients)
    to_server = (
        f"peer {public_keys[server]} allowed-ips {_SUBNET}.0/24 "
        f"endpoint {internet.addresses[server]}:{_PORT} persistent-keepalive 5"
    )
    internet.run(server, "echo 1 > /proc/sys/net/ipv4/ip_forward")
    with ExitStack() as stack:
        for site in (server, *clients):
            device = _start_device(stack, internet, site)
            peers = to_clients if site == server else to_server
            internet.run(
                site,
                f"wg set {device} listen-port {_PORT} private-key '{key_files[site]}' {peers}",
                f"ip address add {hosts[site]}/24 dev {device}",
                f"ip link set {device} up mtu 1280",
            )
        yield hosts


def _start_device(stack: ExitStack, internet: routers.Internet, site: int) -> str:
    # The name is also that of a control socket, in a directory that all namespaces share.
    device = f"lab{secrets.token_hex(4)}"
    program, *arguments = internet.command(site, ["wireguard-go", "--foreground", device])
    command = with_parent_death_signal([shutil.which(program) or program, *arguments])
    quiet = subprocess.DEVNULL
    daemon = stack.enter_context(subprocess.Popen(command, stdout=quiet, stderr=quiet))
    stack.callback(daemon.terminate)
    internet.run(site, f"timeout 60 sh -c 'until wg show {device}; do sleep 0.1; done'")
    return device
