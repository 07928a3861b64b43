"""One or two real peers, which train a run to its end."""

import re
import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path

from lab.bench.network import follow
from lab.bench.pace.workloads import MICRO_BATCH, Machine
from lab.localnet.peer import Peer, Tally
from lab.localnet.plan import PSYCHE_PEER
from psyche_p2p.common import events
from psyche_p2p.common.child import module_command
from psyche_p2p.common.ids import PeerId

_INVITATION = re.compile(r"join (psyche:\S+)\s")


def train(name: str, machines: Sequence[Machine], work: Path) -> list[Peer]:
    """Train the run of a workload that `create_run` has left in `work`, with its last audits."""
    peers = [
        Peer(number, Tally(PeerId(""), 0, "trainer"), work / f"peer-{number}")
        for number in range(len(machines))
    ]
    founder, *friends = peers
    trainer = shlex.join((*module_command("lab.bench.pace.trainer"), name))

    def start(peer: Peer, *command: object) -> None:
        machine = machines[peer.number]
        paced = ("--trainer-command", trainer, "--micro-batch", MICRO_BATCH, "--yes")
        options = ("--home", peer.home, "--listen", machine.plug.address, "--no-lan", "--no-upnp")
        peer.start(machine.command((*PSYCHE_PEER, *command, *paced, *options)))

    def list_codes() -> list[str]:
        return _INVITATION.findall(founder.log_path.read_text())

    try:
        start(founder, "start", work / "run", "--no-archive", "--no-replies")
        for friend in friends:
            follow([founder], lambda: bool(list_codes()))
            start(friend, "join", list_codes()[0], "--base", work / "base")
        follow(peers, lambda: all(peer.tally.finished_at is not None for peer in peers))
    finally:
        for peer in peers:
            peer.kill()
            peer.close()
    return peers


def list_problems(tallies: Sequence[Tally]) -> Iterator[str]:
    """Yield whatever must not happen between honest peers."""
    if len({tally.roots[max(tally.roots)] for tally in tallies}) > 1:
        yield "the peers' final roots differ"
    for tally in tallies:
        verdicts = [event.verdict for event in tally.noted if isinstance(event, events.Audited)]
        if len(tallies) > 1 and set(verdicts) != {"pass"}:
            yield f"a peer's audits have ended with {verdicts}"
        for event in tally.noted:
            if isinstance(event, events.MemberChanged) and event.what in ("dropped", "ejected"):
                yield f"a peer was {event.what}: {event.reason}"
