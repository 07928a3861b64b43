"""Real peers that follow the README, each pinned to a core."""

import os
import re
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

import click

from lab.localnet.peer import Peer
from lab.localnet.plan import PSYCHE_PEER
from psyche_p2p.common.errors import LocalError

_INVITATION = re.compile(r"join (psyche:\S+)\s")
_LOCAL = ("--yes", "--listen", "127.0.0.1", "--no-lan", "--no-upnp")
_POLL_S = 0.25
_STALL_S = 600.0


def follow_peers(
    peers: Sequence[Peer], result: Path, rounds: int, joiner_flags: Sequence[str]
) -> None:
    """Let the others join the started first peer, and wait for the exit of all."""
    founder, *joiners = peers
    invitation = None
    shown, shown_s = None, time.monotonic()
    while any(peer.is_up for peer in peers):
        time.sleep(_POLL_S)
        for peer in peers:
            if peer.update() and peer.exit_code:
                raise LocalError(
                    f"{peer.name} failed: {peer.last_log_line()}", f"see {peer.log_path}"
                )
        if not invitation and (invitation := _INVITATION.search(founder.log_path.read_text())):
            for joiner in joiners:
                start_peer(joiner, "join", invitation[1], *joiner_flags)
        if (closed := len(founder.tally.accepted)) != shown:
            shown, shown_s = closed, time.monotonic()
            click.echo(f"peers: round {closed} of {rounds}", err=True)
        if time.monotonic() - shown_s > _STALL_S:
            raise LocalError(f"no round closed in {_STALL_S:g} s", f"see {founder.log_path}")
    if not result.exists():
        raise LocalError(f"the founder wrote no {result.name}", f"see {founder.log_path}")


def start_peer(peer: Peer, *words: str) -> None:
    # The peers share this machine, but a friend's would not have the founder's cached model. It
    # gets that from the founder, so that the way to the hub is not part of the result.
    own_cache = ("env", f"HF_HUB_CACHE={peer.home / 'hub'}", "HF_HUB_OFFLINE=1")
    command = (*own_cache, *PSYCHE_PEER, *words, "--home", str(peer.home), *_LOCAL)
    peer.start(pin(peer.number, command))


def pin(number: int, command: Sequence[str]) -> tuple[str, ...]:
    return ("taskset", "-c", str(list_cores()[number]), "env", "OMP_NUM_THREADS=1", *command)


def list_cores() -> list[int]:
    """Return the cores to which a process can be pinned: none except on Linux."""
    return sorted(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else []


def run_checked(command: Sequence[str]) -> None:
    if subprocess.run(command, stdin=subprocess.DEVNULL, stdout=sys.stderr, check=False).returncode:
        raise LocalError(f"this failed: {' '.join(command)}", "see its output above")


def measure_children_s() -> float:
    """Return the CPU time of all descendants that have exited."""
    return os.times().children_user + os.times().children_system
