"""Three real peers stay within the disk and the RAM that their consent prompts state.

They train 25M parameters with a float16 state, on samples so short that a round takes seconds. One
volunteer has the least disk limit. It is killed, and the run is then rolled back to a rewind point
that it has evicted. Each peer's --max-memory is the stated RAM, with an audit's.
"""

import re
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest
from lab.localnet.network import LocalNetwork
from lab.localnet.outcome import find_differences
from lab.localnet.peer import Peer
from lab.localnet.plan import PSYCHE_PEER, Plan, make_run_config
from lab.processes import list_descendants

from psyche_p2p.common.events import Audited, Diverged, Rewound
from psyche_p2p.common.ids import PeerId
from psyche_p2p.config import RunConfig, load_run_config
from psyche_p2p.coordinator import rules_of
from psyche_p2p.coordinator.rewinds import MAX_REWIND_POINTS
from psyche_p2p.model.spec.memory import estimate_replay_bytes
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.node.options import PeerOptions
from psyche_p2p.node.permission.disk import show_bytes
from psyche_p2p.node.permission.footprint import (
    Footprint,
    compute_footprint,
    count_least_disk_bytes,
)
from psyche_p2p.node.storage import capacity
from psyche_p2p.node.storage.block_log import copied_log
from psyche_p2p.wire.messages import DecidedBlock
from tests.support.real_peers import wait_until

pytestmark = pytest.mark.nightly

_PLAN = Plan(tiers=(0, 0, 0))
_CHANGES = (
    # The model is narrow, because Muon's time per parameter grows with a matrix's shorter side.
    *("model.hidden_size=64", "model.intermediate_size=16384", "model.num_layers=8"),
    *("model.max_tier=0", "data.sequence_length=8", "schedule.learning_rate=0.002"),
    *("optimizer.state_dtype=float16", "optimizer.max_bits=2"),
    *("rounds.global_batch_size=3", "rounds.equal_batches=true", "rounds.max_batch_growth=1"),
    *("rounds.epoch_s=3600", "rounds.warmup_s=300", "members.max_members=3"),
    # These give the shortest intervals: a rewind point in every eighth round.
    *("committee.audit_fraction=0.5", "rounds.max_round_train_s=300"),
    *("checkpoint.every_rounds=8", "checkpoint.eval_samples=3", "checkpoint.final_eval_samples=3"),
)
_ENDLESS_ROUNDS = 100_000
_PATIENCE_ROUNDS = 64
_RAM_MARGIN = 1.1
_MAPPING = re.compile(r"^([0-9a-f]+-.*)\n(?:[A-Z].*\n)+?Pss: +(\d+)", re.MULTILINE)
"""A mapping's first line in /proc/PID/smaps, which names its file, and its PSS in KiB."""
_BLOCK_BYTES = 512  # the unit of `st_blocks`


@dataclass
class Meter:
    """The most that a peer has used so far."""

    peer: Peer
    disk_bytes: int = 0
    store_bytes: int = 0
    ram_bytes: int = 0

    def sample(self) -> None:
        if not self.peer.is_up:
            return
        home = self.peer.home
        self.disk_bytes = max(self.disk_bytes, self._measure_disk(home))
        for store in home.glob("runs/*/store"):
            self.store_bytes = max(self.store_bytes, self._measure_disk(store))
        self.ram_bytes = max(self.ram_bytes, self._measure_ram())

    def _measure_ram(self) -> int:
        """Add up the PSS, without the state directory's files, which the kernel can page out."""
        total_kib = 0
        for text in self._read_processes("smaps"):
            for name, pss_kib in _MAPPING.findall(text):
                if str(self.peer.home) not in name:
                    total_kib += int(pss_kib)
        return 1024 * total_kib

    def _measure_disk(self, folder: Path) -> int:
        """Count a directory's blocks, and its mapped files without a name, as an audit's are."""
        sizes = {}  # by inode, since hard links take no space
        for path in folder.rglob("*"):
            with suppress(FileNotFoundError):
                status = path.lstat()
                sizes[status.st_ino] = status.st_blocks * _BLOCK_BYTES
        for line in "".join(self._read_processes("maps")).splitlines():
            if str(folder) in line and line.endswith("(deleted)"):
                addresses, _, _, _, inode, *_ = line.split()
                start, end = (int(address, 16) for address in addresses.split("-"))
                sizes[int(inode)] = end - start
        return sum(sizes.values())

    def _read_processes(self, name: str) -> Iterator[str]:
        """Yield the text of a file in /proc, for each of the peer's processes."""
        for pid in list_descendants(self.peer.pid):
            with suppress(OSError):  # it has exited
                yield Path(f"/proc/{pid}/{name}").read_text()


class Watch:
    """Samples all peers while it waits for a goal."""

    def __init__(self, peers: Sequence[Peer]) -> None:
        self._peers = peers
        self.meters = [Meter(peer) for peer in peers]

    @property
    def last_round(self) -> int:
        return self._peers[0].tally.last_round or 0

    def until(self, goal: str, is_reached: Callable[[], object]) -> None:
        """Wait for a goal, with a timeout for each round and a limit on their number."""

        def has_progressed(last_round: int) -> bool:
            for meter in self.meters:
                meter.sample()
            return self.last_round > last_round or bool(is_reached())

        limit = self.last_round + _PATIENCE_ROUNDS
        while not is_reached():
            assert self.last_round < limit, f"not reached: {goal}"
            wait_until(self._peers, goal, partial(has_progressed, self.last_round))

    def until_round(self, index: int) -> None:
        self.until(f"round {index}", lambda: self.last_round >= index)

    def until_working(self, peer: Peer) -> None:
        """Wait until the run accepts a new update of a peer, and the peer completes an audit."""
        tally = peer.tally
        first = self.last_round + 2  # earlier rounds may be open already
        noted = len(tally.noted)

        def is_working() -> bool:
            accepted = (trainers for index, trainers in tally.accepted.items() if index > first)
            audits = (event for event in tally.noted[noted:] if isinstance(event, Audited))
            has_trained = any(tally.peer in trainers for trainers in accepted)
            return has_trained and any(audit.verdict == "pass" for audit in audits)

        self.until(f"{peer.name} trains and audits", is_working)


def plan_footprints(config: RunConfig) -> list[Footprint]:
    """Return the footprints of the founder, a volunteer, and a volunteer with the least limit."""
    options = PeerOptions()
    # The default store has a floor of many GB. Without it, the limits are as tight as a large
    # model's, and this run fills them.
    with patch.object(capacity, "_USUAL_BYTES", 0):
        founder = compute_footprint(config, options, is_founder=True)
        volunteer = compute_footprint(config, options)
    least_bytes = count_least_disk_bytes(config, options, volunteer)
    least = compute_footprint(config, PeerOptions(max_disk_bytes=least_bytes))
    return [founder, volunteer, least]


def list_last_voters(peer: Peer) -> set[PeerId]:
    """Return the peers whose votes have decided the last blocks of a peer's log."""
    (path,) = peer.home.glob("runs/*/log")
    with copied_log(path) as log:
        blocks = [entry for entry in log.entries() if isinstance(entry, DecidedBlock)]
    return {vote.voter for block in blocks[-4:] for vote in block.certificate.signatures}


def play(network: LocalNetwork, watch: Watch) -> None:
    """Fill the stores, kill the last peer on the way, roll the run back, and stop all peers."""
    founder, _, least = peers = network.peers
    intervals = rules_of(network.config).intervals
    network.start(founder)
    wait_until([founder], "the founder listens", lambda: founder.tally.addresses)
    for volunteer in peers[1:]:
        network.start(volunteer)
    watch.until_round(intervals.auditable_rounds)
    least.kill()
    network.start(least)
    watch.until_round((MAX_REWIND_POINTS - 1) * intervals.point_rounds + 2)

    rewind = ("run", "rewind", str(intervals.point_rounds), "--yes", "--home", str(founder.home))
    with subprocess.Popen([*PSYCHE_PEER, *rewind]) as order:
        watch.until("the order is decided", lambda: order.poll() is not None)
    assert order.returncode == 0
    watch.until("the rollback", lambda: any(isinstance(e, Rewound) for e in least.tally.noted))
    watch.until_working(least)
    assert least.tally.peer in list_last_voters(least)
    last = watch.last_round
    watch.until("all have a root", lambda: all(last in peer.tally.roots for peer in peers))

    for peer in peers:  # each now saves its model
        peer.interrupt()

    def have_left() -> bool:
        for peer, meter in zip(peers, watch.meters, strict=True):
            peer.update()
            meter.sample()
        return not any(peer.is_up for peer in peers)

    wait_until([], "all have left", have_left)


def test_peers_stay_within_their_estimates_through_a_restart_and_a_rollback(tmp_path: Path) -> None:
    config = make_run_config(load_run_config(Path("nano")), _PLAN, _ENDLESS_ROUNDS, _CHANGES)
    assert count_parameters(config.model) >= 25e6
    footprints = plan_footprints(config)
    ram_bytes = footprints[0].memory_bytes + estimate_replay_bytes(config)
    # Without a limit, an audit keeps its copies in any RAM that is free, and not on the disk.
    max_memory = ("--max-memory", str(ram_bytes / 1e9))
    arguments = {
        number: (*max_memory, "--max-disk", str((footprint.disk_bytes + 1) / 1e9))
        for number, footprint in enumerate(footprints)
    }
    network = LocalNetwork(_PLAN, config, tmp_path, None, arguments=arguments)
    peers = network.assemble()
    watch = Watch(peers)
    try:
        play(network, watch)
    finally:
        for peer in peers:
            peer.kill()
            peer.close()

    assert find_differences([peer.tally for peer in peers]) == []
    for peer, meter, footprint in zip(peers, watch.meters, footprints, strict=True):
        noted = peer.tally.noted
        assert not any(isinstance(event, Diverged) for event in noted)
        rewinds = [event.to_round for event in noted if isinstance(event, Rewound)]
        assert len(rewinds) == 1
        assert rewinds[0] <= rules_of(config).intervals.point_rounds
        assert list(peer.home.glob("runs/*/model/*.safetensors"))
        assert meter.disk_bytes <= footprint.disk_bytes
        assert meter.ram_bytes <= _RAM_MARGIN * ram_bytes
    for volunteer, footprint in zip(peers[1:], footprints[1:], strict=True):
        assert volunteer.has_logged(f"{show_bytes(footprint.disk_bytes)} in {volunteer.home}")
        assert volunteer.has_logged(f"{show_bytes(footprint.memory_bytes)} on a CPU")
    assert watch.meters[-1].store_bytes > 0.8 * footprints[-1].store_bytes, "the store has filled"
