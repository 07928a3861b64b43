"""Without a network, `eval` and `run create` fail within a minute, with their real timeouts."""

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from psyche_p2p.common.errors import ExitCode
from psyche_p2p.config import load_run_config
from psyche_p2p.config.load import toml_lines, with_changes
from tests.support.data.fineweb_hub import VALIDATION, name_file
from tests.support.harness import provide_harness
from tests.support.model.chat_model import write_chat_model

_PINS = {
    "data.hub.revision": "1" * 40,
    "data.hub.files": [f"{name} 200000 {'0' * 64}" for name in (name_file(1), VALIDATION)],
}
_COMMANDS = {
    "run-data": ("eval model --data run.toml", "no mirror could serve"),
    "hub-model": ("eval acme/model --data text.txt", "hub does not answer"),
    "hub-dataset": ("eval model --data hf://datasets/acme/text", "hub does not answer"),
    "hub-file": ("eval model --data hf://datasets/acme/text/a.txt", "hub does not answer"),
    "url": ("eval model --data {server}/a.txt", "check the address and the network"),
    "task": ("eval model --tasks arc_easy", "cannot load arc_easy"),
    "create": ("run create --from acme/model --data text.txt --out run", "hub does not answer"),
}


@pytest.mark.parametrize("fault", ["refuses", "silent"])
@pytest.mark.parametrize("name", _COMMANDS)
def test_command_fails_within_a_minute(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, fault: str
) -> None:
    if name == "task":
        provide_harness(tmp_path.parent, monkeypatch)
    write_chat_model(tmp_path / "model")
    config = with_changes(load_run_config(Path("fineweb-124m")), _PINS)
    (tmp_path / "run.toml").write_text("\n".join(toml_lines(config)))
    (tmp_path / "text.txt").write_text("The fox jumps. " * 1000)
    line, cause = _COMMANDS[name]
    with socket.socket() as port:
        port.bind(("127.0.0.1", 0))
        if fault == "silent":
            port.listen()  # the kernel accepts connections, and nobody reads them
        server = f"http://127.0.0.1:{port.getsockname()[1]}"
        hub = {"HF_ENDPOINT": server, "HF_HOME": str(tmp_path / "cache"), "HF_HUB_OFFLINE": "0"}
        result = subprocess.run(
            [sys.executable, "-m", "psyche_p2p.cli", *line.format(server=server).split()],
            cwd=tmp_path,
            env=os.environ | hub | {"HOME": str(tmp_path)},
            text=True,
            capture_output=True,
            timeout=60,
            check=False,
        )
    assert cause in result.stderr
    assert result.returncode in (ExitCode.NETWORK, ExitCode.MODEL, ExitCode.DATA), result.stderr
