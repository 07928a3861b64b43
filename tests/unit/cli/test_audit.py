"""The errors and verdicts of `psyche-peer inspect audit`. A scenario covers a real audit."""

import json
from pathlib import Path

import pytest

from psyche_p2p.cli.inspection import audit
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.common.ids import PeerId, RoundIndex, RunId
from psyche_p2p.node.storage.home import Home
from psyche_p2p.runs.audit import AuditReport, PeerAudit
from psyche_p2p.training.ipc.messages import Reexecuted
from tests.support.cli import shell


@pytest.mark.parametrize(
    ("has_run", "cause"), [(False, "no peer has a run's log in"), (True, "is not the log of a run")]
)
def test_audit_without_a_block_log_is_a_storage_error(
    has_run: bool, cause: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    if has_run:
        Home(tmp_path).run_folder(RunId(b"r" * 32)).log.write_bytes(b"")
    assert shell.run("inspect", "audit", "--home", tmp_path) == ExitCode.STORAGE
    assert cause in capsys.readouterr().err


@pytest.mark.parametrize(
    ("result", "verdict", "passed"),
    [
        (Reexecuted(0, 0.04, 0.2, 0.0), "pass", True),
        (Reexecuted(0, 0.7, 0.8, 0.0), "abstain", None),
        (Reexecuted(0, 1.3, 0.8, 0.0), "fail", False),
        (None, "abstain", None),
    ],
)
def test_only_conclusive_rounds_pass(
    result: Reexecuted | None,
    verdict: str,
    passed: bool | None,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    report = AuditReport(RoundIndex(0), (PeerAudit(PeerId("trainer"), result),))
    monkeypatch.setattr(audit, "audit_run", lambda *_, **__: report)
    code = shell.run("inspect", "audit", "--json")
    row = json.loads(capsys.readouterr().out)
    assert (row["verdict"], row["passed"]) == (verdict, passed)
    assert code == (ExitCode.INVALID if verdict == "fail" else ExitCode.OK)
