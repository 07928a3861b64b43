"""Compose accepts the telemetry stack, whose containers no test can start."""

import json
import re
import subprocess
from pathlib import Path

from tests.support.conda_forge import install_program
from tests.support.paths import ROOT

STACK = ROOT / "configs" / "docker-compose.yml"


def test_stack_listens_only_on_loopback_and_where_its_comment_says() -> None:
    compose = install_program("docker-compose", "docker-compose")
    stack = json.loads(subprocess.check_output([compose, "-f", STACK, "config", "--format=json"]))
    ports = [port for service in stack["services"].values() for port in service["ports"]]
    published = {f"{port['host_ip']}:{port['published']}" for port in ports}
    assert published == set(re.findall(r"http://(127\.0\.0\.1:\d+)", STACK.read_text()))
    assert Path(stack["configs"]["dashboard"]["file"]).is_file()
