"""`psyche-peer dashboard --report`."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from psyche_p2p.cli.inspection.dashboard import dashboard
from psyche_p2p.common.events import encode_event
from tests.support.observe.run_events import resume


def test_a_followed_report_shows_later_events_until_ctrl_c(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    *earlier, members = resume()
    log = tmp_path / "events.jsonl"
    log.write_bytes(b"".join(encode_event(1, event) for event in earlier))
    report = tmp_path / "run.html"
    has_member = []

    def sleep(_seconds: float) -> None:
        has_member.append("anna" in report.read_text())
        if len(has_member) == 2:
            raise KeyboardInterrupt
        log.write_bytes(log.read_bytes() + encode_event(2, members))

    monkeypatch.setattr("time.sleep", sleep)
    result = CliRunner().invoke(dashboard, [str(log), "--report", str(report), "--follow"])
    assert (result.exit_code, has_member) == (0, [False, True])
