"""Several machines around one bridge, each with a slow uplink and a faster downlink.

As in `cable.py`, the machines are network namespaces with no other way out, and the kernel limits
their bandwidth at next to no cost in CPU. It adds no latency beyond that of its queues.
"""

import json
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager

from lab.wan.cable import hold_namespace, why_unavailable
from psyche_p2p.common.errors import ResourceError

DEVICE = "uplink"
_PREFIX = "10.79.0"
_BURST_BYTES = 6000
"""Four packets, so that a small update cannot pass faster than the link's rate."""
_QUEUE_MS = 300


def find_address(machine: int) -> str:
    return f"{_PREFIX}.{machine + 1}"


class Star:
    """The machines' namespaces, given by the processes that hold them."""

    def __init__(self, holders: Sequence[int]) -> None:
        self._holders = holders

    def get_host(self, machine: int) -> str:
        return find_address(machine)

    def command(self, machine: int, arguments: Sequence[str]) -> list[str]:
        """Return the command that runs `arguments` on a machine.

        Its host name is its address, because torch.distributed advertises that name to others.
        """
        rename = ("unshare", "--uts", "sh", "-c", 'hostname "$0" && exec "$@"')
        return [*_enter(self._holders[machine]), *rename, find_address(machine), *arguments]

    def count_sent_bytes(self) -> int:
        """Return the bytes that have left all machines, with their headers."""
        reports = (_run(pid, f"tc -json -stats qdisc show dev {DEVICE}") for pid in self._holders)
        return sum(int(json.loads(report)[0]["bytes"]) for report in reports)


@contextmanager
def open_star(machines: int, up_mbit: float, down_mbit: float) -> Iterator[Star]:
    """Yield connected machines, and kill all that runs on them afterwards."""
    if reason := why_unavailable():
        raise ResourceError(f"cannot limit a link: {reason}", "run it as root, on Linux")
    with ExitStack() as stack:
        center = hold_namespace(stack)
        _run(center, "ip link add name center up type bridge")
        holders = [hold_namespace(stack) for _ in range(machines)]
        for machine, pid in enumerate(holders):
            downlink = f"downlink{machine}"
            _run(center, f"ip link add name {downlink} type veth peer name {DEVICE} netns {pid}")
            _run(center, f"ip link set dev {downlink} master center up")
            _limit(center, downlink, down_mbit)
            _run(pid, "ip link set dev lo up")
            _run(pid, f"ip address add {find_address(machine)}/24 dev {DEVICE}")
            # Without segmentation offload, the queue sees and counts packets of their real size.
            _run(pid, f"ip link set dev {DEVICE} gso_max_segs 1 up")
            _limit(pid, DEVICE, up_mbit)
            # Results must not depend on the congestion control that this host has chosen.
            _run(pid, f"ip route replace {_PREFIX}.0/24 dev {DEVICE} congctl cubic")
        yield Star(holders)


def _limit(holder: int, device: str, mbit: float) -> None:
    bucket = f"rate {mbit:g}mbit burst {_BURST_BYTES} latency {_QUEUE_MS}ms"
    _run(holder, f"tc qdisc add dev {device} root tbf {bucket}")


def _enter(holder: int) -> tuple[str, ...]:
    return "nsenter", f"--net=/proc/{holder}/ns/net", "--"


def _run(holder: int, command: str) -> str:
    words = [*_enter(holder), *command.split()]
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    if done.returncode:
        raise ResourceError(f"{command}: {done.stderr.strip()}")
    return done.stdout
