"""The restart benchmark, on a short log: both peers reach its head."""

from __future__ import annotations

import json

from click.testing import CliRunner
from lab.bench.transfer.restart import bench


def test_peers_restart_and_join_from_a_generated_log() -> None:
    result = CliRunner().invoke(bench, ["--blocks", "2000"], catch_exceptions=False)
    figures = [json.loads(line)["figure"] for line in result.stdout.splitlines()]
    assert figures == ["log", "restart", "join"], result.output
