"""`run invite --list` shows the invitations that a home has issued."""

import json
from pathlib import Path

from psyche_p2p.common.clock import SystemClock
from psyche_p2p.common.ids import RunId
from psyche_p2p.node.joining.invite_code import invite_by_name
from psyche_p2p.node.storage.home import Home
from psyche_p2p.node.storage.issued import Issued, IssuedInvitation
from tests.support.coordinator.world import identity
from tests.unit.cli.test_main import peer

RUN = RunId(bytes(range(32)))


def test_list_omits_expired_invitations_and_marks_revoked_ones(tmp_path: Path) -> None:
    def list_rows() -> list[dict[str, str]]:
        listed = peer("run", "invite", "--list", "--json", "--home", tmp_path)
        return list(json.loads(listed.stdout)["invitations"])

    issued = Issued(Home(tmp_path))
    for now_ms in (0, SystemClock().time_ms()):
        signed = invite_by_name(RUN, identity(1), identity(2).peer_id, now_ms)
        issued.add(IssuedInvitation(signed, "to laptop"))
    (row,) = list_rows()
    assert (row["run"], row["issued"]) == (RUN.hex()[:16], "to laptop")
    _, valid = issued
    issued.revoke(valid)
    assert list_rows() == [row | {"until": "revoked"}]
