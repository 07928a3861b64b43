"""Two machines on one cable, whose rate can change while they use it.

Each machine is a network namespace with no other way out. The kernel shapes their traffic (`tc
tbf`), which costs next to no CPU even at a gigabit, unlike the switch of `network.py`. It adds no
delay and no loss.
"""

import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from lab.wan import network
from lab.wan.links import BYTES_PER_MBIT
from lab.wan.switch import kill_everyone_in
from psyche_p2p.common.errors import ResourceError

_DEVICE = "cable"
_BURST_S = 0.002
"""The traffic that may pass at once, as time at the rate. It must outlast a late timer."""
_LEAST_BURST_BYTES = 16 << 10
_QUEUE_MS = 100


@dataclass(frozen=True, slots=True)
class Plug:
    """One machine's end of a connection."""

    address: str = "127.0.0.1"
    device: str = "lo"
    prefix: tuple[str, ...] = ()
    """The words that run a command on that machine."""


def why_unavailable() -> str | None:
    """Return why no cable can be laid here, or None."""
    if shutil.which("ip") is None or shutil.which("tc") is None:
        return "ip and tc are missing (install iproute2)"
    return network.why_unavailable() or None


@contextmanager
def lay_cable() -> Iterator[tuple[Plug, Plug]]:
    """Yield both ends of a cable without a limit, and kill all that runs behind them afterwards."""
    if reason := why_unavailable():
        raise ResourceError(f"cannot limit a link: {reason}", "run it as root, on Linux")
    with ExitStack() as stack:
        pids = [hold_namespace(stack), hold_namespace(stack)]
        first, second = (
            Plug(f"10.78.0.{number}", _DEVICE, ("nsenter", f"--net=/proc/{pid}/ns/net", "--"))
            for number, pid in enumerate(pids, 1)
        )
        _run(first, f"ip link add {_DEVICE} type veth peer name {_DEVICE} netns {pids[1]}")
        for plug in (first, second):
            _run(plug, "ip link set lo up")
            _run(plug, f"ip address add {plug.address}/24 dev {_DEVICE}")
            _run(plug, f"ip link set {_DEVICE} up")
        yield first, second


def limit_rate(plugs: Sequence[Plug], mbit: float | None) -> None:
    """Limit what each machine of a cable sends; None lifts the limit."""
    queue = "pfifo"
    if mbit is not None:
        burst_bytes = max(_LEAST_BURST_BYTES, round(_BURST_S * mbit * BYTES_PER_MBIT))
        queue = f"tbf rate {mbit:g}mbit burst {burst_bytes} latency {_QUEUE_MS}ms"
    for plug in plugs:
        if plug.prefix:
            _run(plug, f"tc qdisc replace dev {plug.device} root {queue}")
        else:
            assert mbit is None, "this machine's own loopback is never limited"


def hold_namespace(stack: ExitStack) -> int:
    """Create an empty namespace that lasts as long as `stack`; return the pid that holds it."""
    command = ["unshare", "--net", "sh", "-c", "echo; exec cat"]
    holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    stack.enter_context(holder)
    assert holder.stdout is not None
    if not holder.stdout.readline():
        raise ResourceError("cannot create a network namespace")
    inode = Path(f"/proc/{holder.pid}/ns/net").stat().st_ino
    stack.callback(kill_everyone_in, frozenset({inode}))
    return holder.pid


def _run(plug: Plug, command: str) -> None:
    words = [*plug.prefix, *command.split()]
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    if done.returncode:
        raise ResourceError(f"{command}: {done.stderr.strip()}")
