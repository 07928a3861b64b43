"""The switch process: owns the peers' network namespaces and moves packets between them.

    python -m lab.wan.switch '{"profiles": [...], "prefix": "10.77", ...}'

It prints on standard output which files of its own are the namespaces, and ends when its standard
input does: so it outlives its parent, by just enough to end every process that still lives
in one of its namespaces.

Namespaces have no names, and each has one TUN device; the kernel forgets both with this process. A
namespace lives as long as a process or an open file refers to it, and a TUN device as long as its
file is open, so there is nothing to clean up but processes. Linux only, and only for root (network
namespaces, ioctls of netdevice(7), /dev/net/tun).
"""

import ctypes
import fcntl
import json
import os
import select
import signal
import socket
import struct
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from lab.wan.links import PathProfile, ShapedNetwork

MAX_PEERS = 200
TUN_DEVICE = Path("/dev/net/tun")
DEVICE_NAME = "wan0"
NETMASK = "255.255.0.0"
_OWN_NAMESPACE = "/proc/self/ns/net"
_CLONE_NEWNET = 0x40000000
_TUNSETIFF = 0x400454CA
_IFF_TUN, _IFF_NO_PI = 0x0001, 0x1000
_SIOCGIFFLAGS, _SIOCSIFFLAGS = 0x8913, 0x8914
_SIOCSIFADDR, _SIOCSIFNETMASK = 0x8916, 0x891C
_SIOCSIFMTU, _SIOCSIFTXQLEN = 0x8922, 0x8943
_IFF_UP = 0x1
_TX_QUEUE_PACKETS = 2000
_KILL_S = 5.0
_LIFELINE_FD = 0
_PACKETS_PER_TURN = 256
_BUSY_PACKETS = 8
"""With more packets in flight, the switch pauses between turns.

Waking for every packet would cost several times the CPU, here and in the receivers.
"""
_MAX_PAUSE_S = 0.004
_PAUSE_PER_DELAY = 0.2
"""A pause adds latency, so it is at most this fraction of the shortest delay."""
_MAX_PACKET_BYTES = 65536
_IPV4 = 4


def address_of(peer: int, prefix: str) -> str:
    """Return a peer's address in the emulated /16 network that begins with `prefix`."""
    return f"{prefix}.0.{peer + 1}"


class Switch:
    """The loop that moves packets between the TUN devices and the shaper."""

    def __init__(
        self, namespaces: list[Namespace], network: ShapedNetwork, prefix: str, pause_s: float
    ) -> None:
        self._pause_s = pause_s
        self._network = network
        self._prefix = bytes(map(int, prefix.split(".")))
        self._devices = [namespace.tun_fd for namespace in namespaces]
        self._peer_of_device = {device: peer for peer, device in enumerate(self._devices)}

    def run(self) -> None:
        """Forward packets until the lifeline closes."""
        files = [_LIFELINE_FD, *self._devices]
        while True:
            readable, _, _ = select.select(files, [], [], self._wait_s())
            if _LIFELINE_FD in readable and not os.read(_LIFELINE_FD, 4096):
                return
            for device in readable:
                if device != _LIFELINE_FD:
                    self._read(device)
            self._deliver()
            if self._network.packets_in_flight > _BUSY_PACKETS:
                time.sleep(self._pause_s)

    def _wait_s(self) -> float | None:
        deadline_s = self._network.next_deadline()
        return None if deadline_s is None else max(0.0, deadline_s - time.monotonic())

    def _read(self, device: int) -> None:
        source = self._peer_of_device[device]
        now_s = time.monotonic()
        for _ in range(_PACKETS_PER_TURN):
            try:
                packet = os.read(device, _MAX_PACKET_BYTES)
            except BlockingIOError:
                return
            target = _target_peer(packet, self._prefix, len(self._devices))
            if target is not None and target != source:
                self._network.send(source, target, packet, now_s)

    def _deliver(self) -> None:
        for target, packet, _ in self._network.advance(time.monotonic()):
            try:
                os.write(self._devices[target], packet)
            except BlockingIOError:
                continue  # the device's queue is full: a real network would drop it too


def _target_peer(packet: bytes, prefix: bytes, peers: int) -> int | None:
    """Return the peer that an IPv4 packet's last address byte names; None for any other packet."""
    if len(packet) < 20 or packet[0] >> 4 != _IPV4 or packet[16:18] != prefix:
        return None
    peer = packet[19] - 1
    return peer if 0 <= peer < peers else None


@dataclass(frozen=True, slots=True)
class Namespace:
    """A namespace and the packet end of its device, both open files of this process."""

    namespace_fd: int
    tun_fd: int
    inode: int


def make_namespace(address: str, mtu: int) -> Namespace:
    """Create a namespace whose only route is a TUN device with this address."""
    with _own_namespace_kept():
        _unshare_network()
        namespace_fd = os.open(_OWN_NAMESPACE, os.O_RDONLY | os.O_CLOEXEC)
        tun_fd = _open_tun()
        _bring_up("lo")
        _set_address(address)
        _set_number(_SIOCSIFMTU, mtu)
        _set_number(_SIOCSIFTXQLEN, _TX_QUEUE_PACKETS)
        _bring_up(DEVICE_NAME)
    return Namespace(namespace_fd, tun_fd, os.fstat(namespace_fd).st_ino)


def kill_everyone_in(inodes: frozenset[int]) -> None:
    """End every process that lives in one of these namespaces, and wait until none is left."""
    deadline_s = time.monotonic() + _KILL_S
    while (found := list(_processes_in(inodes))) and time.monotonic() < deadline_s:
        for pid in found:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(0.01)


def _processes_in(inodes: frozenset[int]) -> Iterator[int]:
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            with suppress(OSError):
                if (entry / "ns" / "net").stat().st_ino in inodes:
                    yield int(entry.name)


@contextmanager
def _own_namespace_kept() -> Iterator[None]:
    home = os.open(_OWN_NAMESPACE, os.O_RDONLY | os.O_CLOEXEC)
    try:
        yield
    finally:
        _call("setns", home, _CLONE_NEWNET)
        os.close(home)


def _unshare_network() -> None:
    _call("unshare", _CLONE_NEWNET)


def _call(name: str, *arguments: int) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    if getattr(libc, name)(*arguments) != 0:
        code = ctypes.get_errno()
        raise OSError(code, f"{name}: {os.strerror(code)}")


def _open_tun() -> int:
    descriptor = os.open(TUN_DEVICE, os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    request = struct.pack("16sH22x", DEVICE_NAME.encode(), _IFF_TUN | _IFF_NO_PI)
    fcntl.ioctl(descriptor, _TUNSETIFF, request)
    return descriptor


def _set_address(address: str) -> None:
    for request, value in ((_SIOCSIFADDR, address), (_SIOCSIFNETMASK, NETMASK)):
        sockaddr = struct.pack("=HH4s8x", socket.AF_INET, 0, socket.inet_aton(value))
        _interface_ioctl(request, DEVICE_NAME, sockaddr)


def _set_number(request: int, value: int) -> None:
    _interface_ioctl(request, DEVICE_NAME, struct.pack("=i", value))


def _bring_up(device: str) -> None:
    raw = _interface_ioctl(_SIOCGIFFLAGS, device, b"")
    (flags,) = struct.unpack_from("=H", raw, 16)
    _interface_ioctl(_SIOCSIFFLAGS, device, struct.pack("=H", flags | _IFF_UP))


def _interface_ioctl(request: int, device: str, value: bytes) -> bytes:
    """Make a netdevice(7) request; `struct ifreq` is 40 bytes on 64-bit systems."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as control:
        return fcntl.ioctl(control.fileno(), request, struct.pack("16s24s", device.encode(), value))


def main(arguments: list[str]) -> int:
    wanted: dict[str, Any] = json.loads(arguments[0])
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the starter decides when the network goes
    # A switch that waits for the peers' CPU time would add latency that no profile has.
    if sys.platform == "linux":
        with suppress(PermissionError):  # root in a container may lack this right
            os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    profiles = [PathProfile(**profile) for profile in wanted["profiles"]]
    namespaces: list[Namespace] = []
    prefix: str = wanted["prefix"]
    network = ShapedNetwork(profiles, wanted["seed"])
    shortest_delay_s = min(profile.delay_ms for profile in profiles) / 1000
    pause_s = min(_MAX_PAUSE_S, _PAUSE_PER_DELAY * shortest_delay_s)
    try:
        namespaces += [
            make_namespace(address_of(peer, prefix), wanted["mtu"]) for peer in range(len(profiles))
        ]
        _say({"namespaces": [[each.namespace_fd, each.inode] for each in namespaces]})
        Switch(namespaces, network, prefix, pause_s).run()
    except OSError as error:
        _say({"error": str(error)})
        return 1
    finally:
        kill_everyone_in(frozenset(each.inode for each in namespaces))
    _say({"counters": asdict(network.counters)})
    return 0


def _say(line: dict[str, Any]) -> None:
    with suppress(BrokenPipeError):
        print(json.dumps(line), flush=True)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
