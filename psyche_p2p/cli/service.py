"""`psyche-peer join --follow --service`: a user service that starts a follower at login.

A follower is a machine that joins an owner's later runs without being asked.
"""

from __future__ import annotations

import json
import os
import plistlib
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path

from psyche_p2p.common.errors import ExitCode
from psyche_p2p.common.files import make_folder, write_atomically

_NAME = "psyche-peer"
_FINAL = (ExitCode.USAGE, ExitCode.CONFIG, ExitCode.IDENTITY)
"""The exit codes after which systemd does not restart the service, as it would fail again."""
_KEPT_VARIABLES = (
    "HF_ENDPOINT",
    "HF_HOME",
    "HF_HUB_OFFLINE",
    "CUDA_VISIBLE_DEVICES",
    "PSYCHE_UPNP",
)
_RESTART_S = 30
_STOP_S = 120


def write_service(arguments: Sequence[str], home: Path) -> tuple[Path, str]:
    """Write a service that runs `psyche-peer` with these arguments, in the current directory.

    Returns:
        Its file, and the command that starts it.
    """
    command = [str(Path(sys.executable).with_name(_NAME)), *arguments]
    variables = {name: os.environ[name] for name in _KEPT_VARIABLES if name in os.environ}
    if sys.platform == "darwin":
        path = Path.home() / "Library" / "LaunchAgents" / f"{_NAME}.plist"
        text = _format_agent(command, variables, home)
        start = f"launchctl load -w {shlex.quote(str(path))}"
    else:
        folder = Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config")
        path = folder / "systemd" / "user" / f"{_NAME}.service"
        text = format_unit(command, variables).encode()
        start = f"systemctl --user enable --now {_NAME} && loginctl enable-linger"
    make_folder(path.parent)
    write_atomically(path, text)
    return path, start


def format_unit(command: Sequence[str], variables: dict[str, str]) -> str:
    """Return a systemd unit."""

    def quote(word: str) -> str:
        # systemd reads JSON's quotes and escapes. It expands % in all of these settings, and $ only
        # in the command.
        return json.dumps(word, ensure_ascii=False).replace("%", "%%")

    lines = (
        "[Unit]",
        "Description=psyche-p2p: train in an owner's runs",
        "[Service]",
        f"ExecStart={' '.join(quote(word).replace('$', '$$') for word in command)}",
        f"WorkingDirectory={str(Path.cwd()).replace('%', '%%')}",
        *(f"Environment={quote(f'{name}={value}')}" for name, value in variables.items()),
        "Restart=on-failure",
        f"RestartSec={_RESTART_S}",
        f"RestartPreventExitStatus={' '.join(str(code.value) for code in _FINAL)}",
        # Signal only the peer at first: it needs its trainer and its daemon to leave gracefully.
        "KillMode=mixed",
        f"TimeoutStopSec={_STOP_S}",
        "[Install]",
        "WantedBy=default.target",
    )
    return "".join(f"{line}\n" for line in lines)


def _format_agent(command: Sequence[str], variables: dict[str, str], home: Path) -> bytes:
    return plistlib.dumps(
        {
            "Label": _NAME,
            "ProgramArguments": list(command),
            "WorkingDirectory": str(Path.cwd()),
            "EnvironmentVariables": variables,
            "RunAtLoad": True,
            "KeepAlive": {"SuccessfulExit": False},
            "ThrottleInterval": _RESTART_S,
            "ExitTimeOut": _STOP_S,
            "StandardErrorPath": str(home.absolute() / "service.log"),
        }
    )
