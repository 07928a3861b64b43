"""Helper mode on real peers."""

from __future__ import annotations

from pathlib import Path

from psyche_p2p.events import Audited, UpdateExcluded
from tests.support.node.faults.network import Network
from tests.support.node.patient_peer import PATIENT_PEER

_WINDOW = 4
HELPERS = {1: ("--helper-fraction", "0.5"), 2: ("--helper-fraction", "0.25")}
SETTINGS = (
    "members.init_min_members=3",
    "rounds.max_round_train_s=60",
    "rounds.epoch_s=3000",
    "rounds.equal_batches=true",  # speeds measured on a busy machine may leave a peer no samples
    "committee.audit_fraction=1",
    f"optimizer.reset_interval_rounds={_WINDOW}",
)


def require_audited_helpers(network: Network) -> None:
    """Wait until all three trainers are audited after a rotation; all must pass and agree."""
    trainers = network.peers[:3]

    def list_audits() -> list[Audited]:
        return [audit for peer in trainers for audit in network.noted(peer, Audited)]

    def are_all_audited() -> bool:
        later = (audit for audit in list_audits() if audit.first_round >= _WINDOW)
        return len({audit.peer for audit in later if audit.rounds}) == len(trainers)

    network.until("every trainer is audited after a rotation", are_all_audited)
    assert {audit.verdict for audit in list_audits()} == {"pass"}
    network.require_equal_roots(besides=network.peers[3:])
    assert not any(network.noted(peer, UpdateExcluded) for peer in trainers)
    assert "as a helper 50%" in trainers[1].log_path.read_text()


def test_helpers_pass_audits_in_later_windows_and_keep_equal_roots(tmp_path: Path) -> None:
    programs = dict.fromkeys(range(3), PATIENT_PEER)
    with Network(tmp_path, (0, 1, 1), SETTINGS, programs, words=HELPERS) as network:
        require_audited_helpers(network)
