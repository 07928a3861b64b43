"""Two real peers on loopback, with trainers that mostly sleep, under floods of messages."""

import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median

from lab.bench.figures import Figure
from lab.localnet.network import LocalNetwork
from lab.localnet.plan import Plan, make_run_config
from lab.trainer.options import TrainerOptions
from psyche_p2p.common.errors import LocalError
from psyche_p2p.common.events import Restarted
from psyche_p2p.config import load_run_config

_SMALL = (
    "model.num_layers=1",
    "model.hidden_size=32",
    "model.intermediate_size=128",
    "data.sequence_length=32",
    "members.init_min_members=2",
    "rounds.max_batch_growth=1",
)
_PACED = TrainerOptions(sample_s=0.2)
_PATIENCE_S, _POLL_S = 180.0, 0.05
FLOODS = ("subscriptions", "gossip", "kademlia")


@contextmanager
def _two_peers(folder: Path) -> Iterator[LocalNetwork]:
    plan = Plan((0, 0))
    config = make_run_config(load_run_config(Path("nano")), plan, 100_000, _SMALL)
    arguments = dict.fromkeys((0, 1), _PACED.peer_arguments())
    network = LocalNetwork(plan, config, folder, None, arguments=arguments)
    founder, laptop = network.assemble()
    try:
        network.start(founder)
        _wait(network, lambda: founder.tally.addresses)
        network.start(laptop)
        _wait(network, lambda: len(founder.tally.accepted) > 3)
        yield network
    finally:
        for peer in network.peers:
            peer.kill()
            peer.close()


def _wait(network: LocalNetwork, is_reached: Callable[[], object]) -> None:
    """Follow the peers' events until a goal is reached."""
    began_s = time.monotonic()
    while True:
        for peer in network.peers:
            peer.update()
        if is_reached():
            return
        if time.monotonic() - began_s > _PATIENCE_S:
            raise LocalError("the run has stalled", f"look at the logs in {network.folder}")
        time.sleep(_POLL_S)


def measure_floods(folder: Path, seconds: float) -> Iterator[Figure]:
    """Compare the pace under each flood at the founder with the calm before and after."""
    with _two_peers(folder) as network:
        tally = network.peers[0].tally

        def measure_pace(for_s: float) -> float:
            first, end_s = tally.history.run_history.tokens, time.monotonic() + for_s
            _wait(network, lambda: time.monotonic() >= end_s)
            return (tally.history.run_history.tokens - first) / for_s

        calm, paces = [measure_pace(seconds / 2)], {}
        for kind in FLOODS:
            run = tally.history.run_history.run
            assert run is not None, "it trains"
            command = (
                sys.executable,
                "-m",
                "lab.attacks.flood",
                kind,
                tally.addresses[0],
                run.run_id,
            )
            with subprocess.Popen(command) as stranger:
                paces[kind] = measure_pace(seconds)
                if stranger.poll() is not None:
                    raise LocalError(f"the flood of {kind} has ended early")
                stranger.terminate()
        calm.append(measure_pace(seconds / 2))
        for kind, pace in paces.items():
            yield Figure(f"{kind}.throughput", pace / median(calm), "of normal", least=0.8)
        yield Figure("daemon_restarts", sum(isinstance(e, Restarted) for e in tally.noted))
