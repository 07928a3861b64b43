"""`start --notify`, as a real process."""

import os
import sys
from pathlib import Path

from tests.support.observe.chat_server import HANG, find_secret, serve_chat
from tests.support.readme import Machine
from tests.support.real_peers import SMALL_MODEL


def test_peer_posts_its_result_outlives_a_hanging_webhook_and_writes_the_url_nowhere(
    tmp_path: Path,
) -> None:
    machine = Machine((), tmp_path / "anna", Path(sys.executable).parent)
    machine.environment["PYTHONPATH"] = os.environ["PYTHONPATH"]
    changes = " ".join(f"--set {change}" for change in SMALL_MODEL)
    machine.do(f"psyche-peer run create nano --tokens 5000 --out run {changes}")
    with serve_chat(HANG) as chat:
        options = f"--listen 127.0.0.1 --name anna --archive archive --notify {chat.url}"
        output = machine.do(f"psyche-peer --log-level debug start run {options}")
        (text,) = chat.read_texts()
    assert text.startswith("Run nano, as seen by anna: The run has finished after")
    assert "a notification may be lost" in output
    assert (machine.home / "run" / "report.html").is_file()
    assert find_secret(machine.home) == []
