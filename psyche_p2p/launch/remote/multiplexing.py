"""Using ssh's connection sharing (`ControlMaster`) without changing it.

A master connection of the user's is used, since it may be the only way past a second factor. But
our ssh never becomes a master, whose end would close the sessions that the user has opened since.
"""

from __future__ import annotations

import asyncio
import os
import shlex
from asyncio.subprocess import DEVNULL, PIPE
from collections.abc import Sequence
from dataclasses import dataclass

from psyche_p2p.common.errors import ConfigError

_MAX_JUMPS = 5


@dataclass(frozen=True, slots=True)
class Multiplexing:
    """How ssh is to reach one machine, given the user's configuration."""

    options: list[str]
    """The options of ssh with which neither it nor a jump host's ssh becomes a master."""
    control_path: str | None
    """The socket at which a master of the user's may listen."""

    def format_tunnel(self, ssh: str, forward: str, arguments: Sequence[str]) -> list[str]:
        """Return the command `ssh -R FORWARD ARGUMENTS`, such that the forward ends with it."""
        command = [ssh, *self.options, "-R", forward, *arguments]
        if self.control_path is None:
            return command
        # A master keeps a forward until it is cancelled. A shell does that, since this process
        # may be killed. Without -F, the user's configured forwards would be cancelled too.
        cancel = [
            ssh,
            "-F",
            os.devnull,
            "-S",
            self.control_path,
            "-O",
            "cancel",
            "-R",
            forward,
            "_",
        ]
        script = (
            'trap : TERM PIPE; "$@"; code=$?; trap "" TERM; '
            f"{shlex.join(cancel)} >/dev/null 2>&1; exit $code"
        )
        return ["/bin/sh", "-c", script, "sh", *command]


async def read_multiplexing(ssh: str, login: Sequence[str], jumps: int = 0) -> Multiplexing:
    """Read the user's settings for the machine that the arguments `login` name, with `ssh -G`."""
    if jumps > _MAX_JUMPS:
        raise ConfigError("its jump hosts form a loop", "check ProxyJump in ~/.ssh/config")
    process = await asyncio.create_subprocess_exec(
        ssh, "-G", *login, stdin=DEVNULL, stdout=PIPE, stderr=DEVNULL
    )
    output, _ = await process.communicate()  # after an error, connecting fails and reports it
    settings = dict(line.split(" ", 1) for line in os.fsdecode(output).splitlines() if " " in line)
    options = ["-oControlMaster=no"]
    control_path = settings.get("controlpath")
    if control_path is not None:
        control_path = control_path.replace("%", "%%")
    if "proxyjump" in settings:
        # ssh passes no options on to a jump host's ssh, so that command is spelled out.
        earlier, _, last = settings["proxyjump"].rpartition(",")
        jump = await read_multiplexing(ssh, _name_jump(earlier, last), jumps + 1)
        if jump.control_path is not None or jump.options != options:
            own = [option.replace("%", "%%") for option in jump.options]
            proxy = [ssh, *own, "-W", "[%h]:%p", *_name_jump(earlier, last)]
            options.append(f"-oProxyCommand={shlex.join(proxy)}")
            if control_path is not None:  # its %C depends on ProxyJump, which is now overridden
                options += ["-S", control_path]
    return Multiplexing(options, control_path)


def _name_jump(earlier: str, last: str) -> list[str]:
    """Return ssh's arguments for the last of the jump hosts, which is `[USER@]HOST[:PORT]`."""
    destination = f"ssh://{last}" if ":" in last else last
    return [f"-oProxyJump={earlier}", destination] if earlier else [destination]
