"""An attacker that is the first peer tries to capture a run while honest peers agree on genesis.

It is every peer's bootstrap peer, the first to describe the run, and the only one to serve a
genesis.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

from lab.localnet.plan import identity_of

from psyche_p2p.identity import Identity, save_key
from tests.support.node.faults.genesis_attacker import SERVING
from tests.support.node.faults.network import Network

TWO_FOUNDERS = (
    "members.init_min_members=2",
    "members.waiting_for_members_extra_s=1.0",
    "rounds.warmup_s=10",  # the first epoch waits this long for the attacker, too
)


def genesis_attacker(keys: int) -> tuple[str, ...]:
    """Return the command of a peer that signs a genesis alone, with `keys` Sybil keys."""
    return (sys.executable, "-m", "tests.support.node.faults.genesis_attacker", str(keys))


class AttackedNetwork(Network):
    """A network whose honest peers start once the first peer serves its genesis.

    Its description of the run is invalid from then on, so one of them needs the run file.
    """

    def start_all(self) -> None:
        attacker, *honest = self.peers
        self.start_again(attacker)
        self.until("the attacker is ready", lambda: SERVING in attacker.log_path.read_text())
        self.until("it listens", lambda: bool(attacker.tally.addresses))
        for peer in honest:
            self.start_again(peer)


def test_attacker_neither_captures_nor_stalls_genesis(tmp_path: Path) -> None:
    programs = {0: genesis_attacker(keys=1)}
    words = {1: ("--run-file", str(tmp_path / "run.toml"))}
    with AttackedNetwork(
        tmp_path, (0, 0, 0), TWO_FOUNDERS, programs, (1, 2), words=words
    ) as network:
        network.rounds_pass()
        intruder, *honest = network.peers
        for peer in honest:
            assert all(
                intruder.tally.peer not in trainers for trainers in peer.tally.accepted.values()
            )
            refusals = peer.log_path.read_text().count("a genesis that founds nothing: 1 founders")
            assert refusals in (1, 2), "once when fetching the config, and once when founding"


def test_sybil_genesis_is_refused_in_a_run_with_an_owner(tmp_path: Path) -> None:
    owner = Identity.generate()
    ours = tmp_path / "ours"
    ours.mkdir()
    save_key(owner, ours / "owner.key")
    (ours / "run.toml").symlink_to(tmp_path / "run.toml")
    words = {1: ("--run-file", str(ours / "run.toml"))}
    invited = json.dumps([identity_of(0, number).peer_id for number in (1, 2)])
    changes = (*TWO_FOUNDERS, f"run.owner={owner.peer_id}", f"members.allowlist={invited}")
    programs = {0: genesis_attacker(keys=2)}
    with AttackedNetwork(tmp_path, (0, 0, 0), changes, programs, (1, 2), words=words) as network:
        network.rounds_pass()
        for peer in network.peers[1:]:
            assert "has not signed the genesis" in peer.log_path.read_text()
