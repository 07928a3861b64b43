"""One member of four that lies about its work, in one way after the other, among honest ones.

What is refused is named, and has the liar dropped until the next epoch; the one lie that proves
itself has it banned. Copies and delays are nothing that could be refused: they may cost a little
time, and nobody's place. Who hands in votes without the work is found out by doing it again.
"""

from __future__ import annotations

import json
import subprocess
import sys
from functools import partial
from pathlib import Path
from statistics import median

import pytest
from lab.attacks.behaviour import Lie, order_lie

from psyche_p2p.errors import ExitCode
from psyche_p2p.events import Audited, UpdateExcluded
from psyche_p2p.ids import PeerId
from psyche_p2p.localnet.outcome import list_waits
from psyche_p2p.localnet.peer import Peer
from tests.node.faults.liar import FLIP_SERVED, TWO_BLOBS
from tests.node.faults.network import Network, liar, standing_still
from tests.node.faults.test_faults import SHORT_EPOCHS, TIERS

pytestmark = pytest.mark.slow

REFUSED = {
    Lie.FALSE_SIZE: f"a contribution of {1 << 40} bytes",
    Lie.FLIPPED_BITS: "payload_hash: ",  # they were flipped before the blob got its name
    Lie.ANOTHERS_BLOB: "unexpected: ",  # it says whose it is
    Lie.NO_VOTES: "it carries nothing",
}
LONGER_EPOCHS = (*SHORT_EPOCHS, "members.max_missed_rounds=3", "rounds.epoch_s=20")
WINDOW, WINDOWS_TRIED = 4, 4
ONE_EPOCH = (*SHORT_EPOCHS, "rounds.epoch_s=3000", f"optimizer.reset_interval_rounds={WINDOW}")
AUDITED = (*ONE_EPOCH, "committee.audit_fraction=0.25")
LEARNT = 10
"""After so many rounds the run knows a new pace."""
MEASURED = 5
COPIES = 5


def test_every_lie_is_named_and_none_is_believed(tmp_path: Path) -> None:
    with Network(tmp_path, TIERS, LONGER_EPOCHS, {3: liar()}) as network:
        *honest, culprit = network.peers
        for lie, reason in REFUSED.items():
            order_lie(culprit.home, lie)
            network.until_accused(honest, culprit, reason)
        order_lie(culprit.home, Lie.NONE)
        network.order(culprit, FLIP_SERVED)
        network.until_accused(honest, culprit, "not chunk 0 of blob")
        network.until_changed(honest, culprit, "dropped")
        network.order(culprit, TWO_BLOBS)
        network.until_ended(culprit)
        assert culprit.exit_code == ExitCode.REJECTED
        network.until_accused(honest, culprit, "two contributions for one batch")
        network.until_changed(honest, culprit, "ejected")
        for peer in honest:
            assert all(not network.accusations(peer, other) for other in honest)
        network.until_back(*honest)
        network.require_equal_roots(besides=[culprit])


def test_copies_and_delays_cost_little_time_and_nobody_its_place(tmp_path: Path) -> None:
    with Network(tmp_path, (0, 0, 0, 0), ONE_EPOCH, {3: liar()}) as network:
        *honest, culprit = network.peers
        honest_s = measure_round_s(network)

        order_lie(culprit.home, Lie.COPY)
        network.until("copies took the place of the work", lambda: count_copies(network) >= COPIES)
        require_places(network, honest)

        order_lie(culprit.home, Lie.SLOTH)
        network.rounds_pass(LEARNT)
        assert measure_round_s(network) < 4 * honest_s
        require_places(network, honest)

        order_lie(culprit.home, Lie.NONE)  # it had claimed a speed that gave it too much to do
        network.until_back(culprit)
        order_lie(culprit.home, Lie.OLD_WORK)
        network.rounds_pass()
        assert find_other_work(network, honest[0], culprit) == [culprit.tally.peer]
        network.require_equal_roots()


def test_who_hands_in_old_work_is_proven_and_ejected(tmp_path: Path) -> None:
    """Though it leaves out the rounds with which audits begin."""
    with Network(tmp_path, (0, 0, 0, 1, 1), AUDITED, {4: liar()}) as network:
        *honest, culprit = network.peers
        order_lie(culprit.home, Lie.GAPS)
        network.until_ended(culprit)
        assert culprit.exit_code == ExitCode.REJECTED
        network.until_accused(honest, culprit, "did its work from round")
        network.until_changed(honest, culprit, "ejected")
        network.until_back(*honest)
        for peer in honest:
            found = network.noted(peer, Audited)
            assert {one.peer for one in found if one.verdict == "fail"} <= {culprit.tally.peer}
            assert all(not network.accusations(peer, other) for other in honest)
        network.require_equal_roots(besides=[culprit])


def test_one_of_three_whose_work_is_other_work_stays_and_does_not_count(tmp_path: Path) -> None:
    """Its votes are as good as anybody's, and two are too few to convict it."""
    with Network(tmp_path, (0, 0, 0), AUDITED, {2: liar()}) as network:
        *honest, culprit = network.peers
        order_lie(culprit.home, Lie.LAST_BATCH)

        def is_left_out(by: Peer) -> bool:
            is_found = any(one.verdict == "fail" for one in network.noted(by, Audited))
            left_out = network.noted(by, UpdateExcluded)
            return is_found and sum(culprit.tally.peer in one.trainers for one in left_out) > WINDOW

        network.until("both leave its votes out", lambda: all(map(is_left_out, honest)))
        require_places(network, network.peers)
        network.require_equal_roots()


def test_two_who_hold_the_whole_model_do_not_stop_the_run_by_disputing_it(tmp_path: Path) -> None:
    """The others, who train parts of it, find out what it is."""
    with Network(tmp_path, (0, 1, 1, 0), SHORT_EPOCHS, {3: liar()}) as network:
        *honest, culprit = network.peers
        order_lie(culprit.home, Lie.FALSE_ROOTS)
        network.until_changed(honest, culprit, "dropped")  # it is not ready for the next epoch
        network.until_back(*honest)
        for peer in honest:
            assert all("dropped" not in network.changes(peer, other) for other in honest)
        network.require_equal_roots(besides=[culprit])


def find_window(network: Network, peer: Peer, since: int) -> int | None:
    """The first whole window of memory from then on that can be repeated for this peer.

    It has work in its first round, and in the one before, from whose end a trainer begins. Nobody
    can tell what somebody did who was late for either, and on a busy machine anybody may be.
    """
    ended = network.last_round - WINDOW
    accepted = network.peers[0].tally.accepted
    begun = (one for one in sorted(accepted) if since <= one < ended and one % WINDOW == 0)
    here = {one for one, trainers in accepted.items() if peer.tally.peer in trainers}
    return next((one for one in begun if {one - 1, one} <= here), None)


def find_other_work(network: Network, auditor: Peer, culprit: Peer) -> list[PeerId]:
    """Whose work is not what the log gave them, says somebody who does it again.

    Of the first such window from now on with which its parameters begin early enough: a busy peer
    keeps them more rarely.
    """

    def has_counted(first: int) -> bool:
        return find_window(network, culprit, first) is not None

    since, command = network.last_round, [sys.executable, "-m", "psyche_p2p.cli", "audit"]
    for _ in range(WINDOWS_TRIED):
        network.until(f"work from round {since} on counted", partial(has_counted, since))
        window = find_window(network, culprit, since)
        assert window is not None
        words = ["--home", str(auditor.home), "--json", "--round", str(window)]
        with standing_still(*(peer.pid for peer in network.peers)):  # or they throw it away
            done = subprocess.run([*command, *words], capture_output=True, text=True, check=False)
        if done.returncode != ExitCode.STORAGE:
            break
        since = network.last_round
    assert done.returncode == ExitCode.INVALID, done.stdout + done.stderr
    found = map(json.loads, done.stdout.splitlines())
    return [one["peer"] for one in found if one["did_this_work"] is False]


def measure_round_s(network: Network) -> float:
    """How long a round takes now."""
    network.rounds_pass(MEASURED)
    waits = list_waits(peer.tally for peer in network.peers)
    return median(one.seconds for one in waits[-MEASURED:])


def count_copies(network: Network) -> int:
    """In how many rounds the last peer's work counted, and somebody else's did not."""
    first, *_, copier = network.peers
    everyone = len(network.peers)
    accepted = first.tally.accepted.values()
    return sum(copier.tally.peer in who and len(who) < everyone for who in accepted)


def require_places(network: Network, honest: list[Peer]) -> None:
    """No honest peer has lost its work or its vote."""
    for peer in honest:
        assert all("dropped" not in network.changes(peer, other) for other in honest)
