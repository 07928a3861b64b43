"""Helper mode on real peers whose aggregation is sharded."""

from __future__ import annotations

from pathlib import Path

from tests.integration.node.test_helper_network import HELPERS, SETTINGS, require_audited_helpers
from tests.support.node.faults.network import Network
from tests.support.node.faults.sharded import require_one_model, until_sharded
from tests.support.node.patient_peer import PATIENT_PEER


def test_helpers_pass_audits_and_keep_equal_roots_with_two_groups(tmp_path: Path) -> None:
    settings = (
        *SETTINGS,
        "committee.group_size=2",
        "members.waiting_for_members_extra_s=5",  # the witness can join only after genesis
        "rounds.epoch_s=150",  # if it is late even so, it votes from the next epoch on
    )
    programs = dict.fromkeys(range(4), PATIENT_PEER)
    with Network(tmp_path, (0, 1, 1), settings, programs, words=HELPERS, witnesses=1) as network:
        until_sharded(network)
        require_audited_helpers(network)
        require_one_model(network)
