"""A stranger that was there first, and wants the run for itself, while honest peers found it.

Everyone knows the network only through the stranger: it is their bootstrap peer, the first to tell
them of the run, and the only one that tells how it began.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from psyche_p2p.identity import Identity, save_key
from psyche_p2p.localnet.plan import identity_of
from tests.node.faults.network import Network

pytestmark = pytest.mark.slow

TWO_FOUNDERS = (
    "members.init_min_members=2",
    "members.waiting_for_members_extra_s=1.0",
    "rounds.warmup_s=10",  # the first epoch waits so long for the stranger, too
)


def stranger(keys: int) -> tuple[str, ...]:
    """The program of a peer that founds the run alone, with so many keys (stranger.py)."""
    return (sys.executable, "-m", "tests.node.faults.stranger", str(keys))


def test_a_stranger_neither_owns_nor_stalls_the_founding(tmp_path: Path) -> None:
    programs = {0: stranger(keys=1)}
    with Network(tmp_path, (0, 0, 0), TWO_FOUNDERS, programs, is_honest=(1, 2)) as network:
        network.rounds_pass()
        intruder, *honest = network.peers
        for peer in honest:
            assert all(intruder.tally.peer not in those for those in peer.tally.accepted.values())
            refusals = peer.log_path.read_text().count("a genesis that founds nothing: 1 founders")
            assert refusals == 1, "said once, however often the stranger says it"


def test_a_stranger_with_many_keys_founds_no_run_that_has_an_owner(tmp_path: Path) -> None:
    owner = Identity.generate()
    ours = tmp_path / "ours"
    ours.mkdir()
    save_key(owner, ours / "owner.key")
    (ours / "run.toml").symlink_to(tmp_path / "run.toml")
    words = {1: ("--run-file", str(ours / "run.toml"))}
    invited = json.dumps([identity_of(0, number).peer_id for number in (1, 2)])
    changes = (*TWO_FOUNDERS, f"run.owner={owner.peer_id}", f"members.allowlist={invited}")
    programs = {0: stranger(keys=2)}
    with Network(tmp_path, (0, 0, 0), changes, programs, (1, 2), words=words) as network:
        network.rounds_pass()
        for peer in network.peers[1:]:
            assert "has not signed the genesis" in peer.log_path.read_text()
