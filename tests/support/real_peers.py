"""Peers as real processes with the shipped timing, and waits for their progress.

Any peer may be late for any round, or be dropped and return. So these waits ask only that something
happens eventually.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from lab.localnet.network import LocalNetwork
from lab.localnet.outcome import find_differences
from lab.localnet.peer import Peer
from lab.localnet.plan import Plan, make_run_config
from lab.trainer.options import TrainerOptions

from psyche_p2p.common.events import Diverged
from psyche_p2p.config import load_run_config

SMALL_MODEL = (
    "model.num_layers=1",
    "model.hidden_size=32",
    "model.intermediate_size=128",
    "data.sequence_length=32",
)
TIMEOUT_S = 420.0
"""Guards against a hang only."""
SLOW_MACHINE = TrainerOptions(sample_s=0.1)
"""It sleeps for most of a round, and leaves the CPU to a peer that is starting."""
PEER_SCRIPT = """
import json, os, sys
from dataclasses import asdict
import psyche_p2p
from psyche_p2p.node.options import parse_listen

def show(event):
    if event.NAME in ("metrics", "evaluated", "audit_result"):
        # in one write, or the peer's log could land within the line
        os.write(1, f"{event.NAME} {json.dumps(asdict(event))}\\n".encode())

listen = parse_listen("127.0.0.1")
options = psyche_p2p.PeerOptions(home="home", listen=listen, assume_yes=True, threads=1)
take_part = psyche_p2p.join if sys.argv[1].startswith("psyche:") else psyche_p2p.train
assert take_part(sys.argv[1], options, on_event=show).is_finished
"""
"""Founds the run in its argument, or joins by that invite code, and prints some events."""
_POLL_S = 0.1
_TAIL_CHARACTERS = 3000


@contextmanager
def found_network(
    folder: Path,
    tiers: Sequence[int],
    changes: Sequence[str] = (),
    device: str = "cpu",
    options: Sequence[str] = (),
) -> Iterator[LocalNetwork]:
    """Start the founder of an endless run on `device`, with `options`. The caller starts others."""
    plan = Plan(tuple(tiers))
    config = make_run_config(load_run_config(Path("nano")), plan, 100_000, (*SMALL_MODEL, *changes))
    arguments: dict[int, tuple[str, ...]] = {
        number: (*SLOW_MACHINE.peer_arguments(), "--device", "cpu" if number else device)
        for number in range(plan.peers)
    }
    arguments[0] += tuple(options)
    network = LocalNetwork(plan, config, folder, None, arguments=arguments)
    founder, *_ = network.assemble()
    try:
        network.start(founder)
        wait_until([founder], "the founder listens", lambda: founder.tally.addresses)
        yield network
    finally:
        for peer in network.peers:
            peer.kill()
            peer.close()


def wait_until(peers: Sequence[Peer], goal: str, is_reached: Callable[[], object]) -> None:
    """Follow the peers' events until a goal is reached; fail with their logs if one exits."""
    deadline_s = time.monotonic() + TIMEOUT_S
    while True:
        ended = [peer.name for peer in peers if peer.update()]
        if is_reached():
            return
        if ended or time.monotonic() > deadline_s:
            logs = (f"--- {p.name}\n{p.log_path.read_text()[-_TAIL_CHARACTERS:]}" for p in peers)
            raise AssertionError("\n".join([f"not reached: {goal}; ended: {ended}", *logs]))
        time.sleep(_POLL_S)


def expect_progress(peers: Sequence[Peer], *, do_all_train: bool = True) -> None:
    """Wait until all peers hold a new update of each, or of any, and compare their roots so far."""
    tallies = [peer.tally for peer in peers]
    wait_until(peers, "a round is closed", lambda: any(tally.accepted for tally in tallies))
    last_open = max(tally.last_round or 0 for tally in tallies) + 2
    wanted = {tally.peer for tally in tallies}

    def is_reached() -> bool:
        applied = max(set.intersection(*(set(tally.roots) for tally in tallies)), default=0)
        accepted = (tallies[0].accepted.get(index, ()) for index in range(last_open + 1, applied))
        missing = wanted.difference(*accepted)
        return not missing if do_all_train else missing != wanted

    wait_until(peers, "all peers have applied new updates", is_reached)
    assert find_differences(tallies) == []
    for tally in tallies:
        assert not tally.contradicted
        assert not any(isinstance(event, Diverged) for event in tally.noted)
