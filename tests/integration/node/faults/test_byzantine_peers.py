"""One Byzantine member among honest ones, with one attack after another.

An invalid update is reported and gets its sender dropped until the next epoch; equivocation gets it
ejected. Updates that were not trained are found by audits.
"""

from __future__ import annotations

import json
import subprocess
import sys
from functools import partial
from pathlib import Path

from lab.attacks.catalogue import Attack, set_attack
from lab.localnet.peer import Peer

from psyche_p2p.coordinator import State
from psyche_p2p.errors import ExitCode
from psyche_p2p.events import Audited, RollbackOrdered, RolledBack, UpdateExcluded
from psyche_p2p.ids import PeerId
from psyche_p2p.node.storage.home import Home
from psyche_p2p.node.sync.stopped_run import read_local_state
from tests.integration.node.faults.test_faults import SHORT_EPOCHS, TIERS
from tests.support.node.faults.faulty_peer import FLIP_SERVED
from tests.support.node.faults.network import Network, faulty_peer, suspended

REFUSED = {
    Attack.FALSE_SIZE: f"a contribution of {1 << 40} bytes",
    Attack.FLIPPED_BITS: "payload_hash: ",  # they were flipped before the blob got its name
    Attack.ANOTHERS_BLOB: "unexpected: ",  # it says whose it is
    Attack.EMPTY_UPDATE: "the update is empty",
}
LONGER_EPOCHS = (*SHORT_EPOCHS, "members.max_missed_rounds=3", "rounds.epoch_s=20")
WINDOW, WINDOWS_TRIED = 4, 16
ONE_EPOCH = (*SHORT_EPOCHS, "rounds.epoch_s=3000", f"optimizer.reset_interval_rounds={WINDOW}")
AUDITED = (*ONE_EPOCH, "committee.audit_fraction=0.5")


def test_invalid_contributions_are_reported_and_refused(tmp_path: Path) -> None:
    with Network(tmp_path, TIERS, LONGER_EPOCHS, {3: faulty_peer()}) as network:
        *honest, culprit = network.peers
        for lie, reason in REFUSED.items():
            set_attack(culprit.home, lie)
            network.until_accused(honest, culprit, reason)
        set_attack(culprit.home, Attack.NONE)
        network.order(culprit, FLIP_SERVED)
        network.until_accused(honest, culprit, "not chunk 0 of blob")
        network.until_changed(honest, culprit, "dropped")
        set_attack(culprit.home, Attack.EQUIVOCATING_TRAINER)
        network.until_ended(culprit)
        assert culprit.exit_code == ExitCode.REJECTED
        network.until_accused(honest, culprit, "two contributions for one batch")
        network.until_changed(honest, culprit, "ejected")
        for peer in honest:
            assert all(not network.accusations(peer, other) for other in honest)
        network.until_back(*honest)
        network.require_equal_roots(besides=[culprit])


def test_peer_that_replays_old_updates_is_ejected_and_rolled_back(tmp_path: Path) -> None:
    """Even though it skips the rounds at which audits start."""
    convict_and_roll_back(tmp_path, Attack.OLD_WORK_WITH_GAPS)


def convict_and_roll_back(folder: Path, attack: Attack, *more: str, peers: int = 5) -> Network:
    """The last peer cheats; another restarts, and a new one joins. A jury needs five voters."""
    settings = (*AUDITED, f"members.init_min_members={peers}", *more)
    tiers = (*(0,) * (peers - 2), 1, 1)
    with Network(folder, tiers, settings, {peers - 1: faulty_peer()}) as network:
        *honest, culprit = network.peers
        set_attack(culprit.home, attack)
        network.until_ended(culprit)
        assert culprit.exit_code == ExitCode.REJECTED
        network.until_accused(honest, culprit, "re-executed its work from round")
        network.until_changed(honest, culprit, "ejected")
        network.kill(honest[-1])
        network.until("all is taken back", partial(is_rolled_back, network, honest[0]))
        last = network.noted(honest[0], RolledBack)[-1].round
        network.start_again(honest[-1])
        joiner = network.join(1)
        network.until("it has the weights", lambda: max(joiner.tally.roots, default=0) > last + 1)
        network.until_back(*honest)
        for peer in honest:
            found = network.noted(peer, Audited)
            assert {audit.peer for audit in found if audit.verdict == "fail"} <= {
                culprit.tally.peer
            }
            assert all(not network.accusations(peer, other) for other in honest)
        network.require_equal_roots(besides=[culprit])
        return network


def is_rolled_back(network: Network, peer: Peer) -> bool:
    """Return whether the rollbacks that a peer has seen ordered are done; none may miss a round."""
    steps = network.noted(peer, RolledBack)
    assert not any(step.missing for step in steps)
    done = sum(step.end_round - step.first_round for step in steps)
    ordered = network.noted(peer, RollbackOrdered)
    return 0 < done == sum(event.end_round - event.first_round for event in ordered)


def test_failed_audit_among_three_peers_excludes_updates_without_ejection(tmp_path: Path) -> None:
    """Its updates pass the outlier filters, and two auditors are too few to eject it."""
    with Network(tmp_path, (0, 0, 0), AUDITED, {2: faulty_peer()}) as network:
        *honest, culprit = network.peers
        set_attack(culprit.home, Attack.LAST_BATCH)

        def is_excluded(by: Peer) -> bool:
            is_found = any(audit.verdict == "fail" for audit in network.noted(by, Audited))
            exclusions = network.noted(by, UpdateExcluded)
            return (
                is_found
                and sum(culprit.tally.peer in event.trainers for event in exclusions) > WINDOW
            )

        network.until("both exclude its updates", lambda: all(map(is_excluded, honest)))
        network.until("it loses points", lambda: culprit.tally.peer in list_unpaid(honest[0]))
        assert all("ejected" not in network.changes(peer, culprit) for peer in honest)
        assert find_failed_audits(network, honest[0], culprit) == [culprit.tally.peer]
        network.require_equal_roots()


def list_unpaid(peer: Peer) -> set[PeerId]:
    """Return the trainers of updates whose points this peer's block log has taken back."""
    unpaid: set[PeerId] = set()

    def note(state: State) -> None:
        for closed in state.closed_rounds:
            credited = zip(closed.accepted, closed.points, strict=True)
            unpaid.update(update.trainer for update, points in credited if not points)

    (folder,) = Home(peer.home).known_runs()
    read_local_state(folder, note)
    return unpaid


def find_window(network: Network, peer: Peer, since: int) -> int | None:
    """Return the first complete reset interval from `since` on that can be audited.

    The peer needs updates in its first round and in the round before, whose end state training
    starts from. On a busy machine any peer may be late for either.
    """
    ended = network.last_round - WINDOW
    accepted = network.peers[0].tally.accepted
    begun = (index for index in sorted(accepted) if since <= index < ended and index % WINDOW == 0)
    here = {index for index, trainers in accepted.items() if peer.tally.peer in trainers}
    return next((index for index in begun if {index - 1, index} <= here), None)


def find_failed_audits(network: Network, auditor: Peer, culprit: Peer) -> list[PeerId]:
    """Run `psyche-peer audit`, and return the peers that fail it.

    Tries later intervals until the auditor has an early enough snapshot: a busy peer takes fewer.
    """

    def has_counted(first: int) -> bool:
        return find_window(network, culprit, first) is not None

    since, command = network.last_round, [sys.executable, "-m", "psyche_p2p.cli", "audit"]
    for _ in range(WINDOWS_TRIED):
        network.until(f"work from round {since} on counted", partial(has_counted, since))
        window = find_window(network, culprit, since)
        assert window is not None
        arguments = ["--home", str(auditor.home), "--json", "--round", str(window)]
        with suspended(*(peer.pid for peer in network.peers)):  # or they evict the blobs
            done = subprocess.run(
                [*command, *arguments], capture_output=True, text=True, check=False
            )
        if done.returncode != ExitCode.STORAGE:
            break
        since = network.last_round
    assert done.returncode == ExitCode.INVALID, done.stdout + done.stderr
    found = map(json.loads, done.stdout.splitlines())
    return [row["peer"] for row in found if row["passed"] is False]
