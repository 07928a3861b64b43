"""The machines that `--on` names, the commands that reach them, and the meaning of their errors."""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TypeAlias

from psyche_p2p.common.errors import ConfigError, DiskFull, PsycheError, Unavailable
from psyche_p2p.launch.remote.messages import FREE_THE_DISK, SILENCE_S

_DEVICE = re.compile(r"cpu|cuda:\d+", re.ASCII)
# Neither user nor host may begin with a dash, which ssh would take for an option.
_REMOTE = re.compile(r"((?:\w[\w.-]*@)?\w[\w.-]*)(?::(\d{1,5}))?(?::(~?/.+))?", re.ASCII)
_SSH_OPTIONS = (
    "BatchMode=yes",  # several machines, and a retry at night, cannot ask for a password
    "ConnectTimeout=15",
    "ServerAliveInterval=10",
    "ServerAliveCountMax=4",
    "ForwardAgent=no",  # a worker needs none of the user's keys
    "ForwardX11=no",
    "RequestTTY=no",
    "RemoteCommand=none",
    "ExitOnForwardFailure=no",  # a direct path needs no forward, and the agent tests it
)
_PROGRESS = re.compile(r"\s+([\d,.]{1,30})\s+\d+%")


@dataclass(frozen=True, slots=True)
class Device:
    """Another device of this PC."""

    name: str

    @property
    def card(self) -> int | None:
        """The index of the GPU; None for the CPU."""
        return None if self.name == "cpu" else int(self.name.removeprefix("cuda:"))


@dataclass(frozen=True, slots=True)
class Remote:
    """A machine that ssh reaches."""

    destination: str
    port: int | None = None
    python: str | None = None
    """The interpreter or the environment there; None to search for it."""

    @property
    def name(self) -> str:
        return self.destination if self.port is None else f"{self.destination}:{self.port}"

    @property
    def login(self) -> str:
        """The machine as the user would give it to ssh."""
        return shlex.join([*self._port_option, self.destination])

    @property
    def _port_option(self) -> list[str]:
        return [] if self.port is None else ["-p", str(self.port)]

    @property
    def _ssh_options(self) -> list[str]:
        return [*(f"-o{option}" for option in _SSH_OPTIONS), *self._port_option]

    def list_ssh_arguments(self) -> list[str]:
        """Return ssh's arguments for a shell that reads its input.

        The remote command is the same in every login shell, so nothing needs quoting for it.
        """
        return [*self._ssh_options, "--", self.destination, "exec /bin/sh"]

    def list_rsync_arguments(
        self, remote_rsync: str, folder: str, ssh_options: Sequence[str]
    ) -> list[str]:
        """Return rsync's arguments that copy the files named on its input into a remote folder."""
        ssh = ["ssh", *ssh_options, *self._ssh_options, "-oClearAllForwardings=yes"]
        # rsync splits this command by its own rule, in which a quote is escaped by doubling it.
        quoted = ("'" + word.replace("'", "''") + "'" for word in ssh)
        return [
            *("--times", "--perms", "--copy-links", "--partial", "--progress"),
            "--ignore-times",  # the agent has compared the files, and rsync would compare seconds
            *("--from0", "--files-from=-"),
            f"--timeout={SILENCE_S:.0f}",  # also ends the remote rsync when the link is cut
            f"--rsh={' '.join(quoted)}",
            # Versions of rsync differ in how they quote a remote path, so it is given none.
            f"--rsync-path=cd {shlex.quote(folder)} && {shlex.quote(remote_rsync)}",
            "./",
            f"{self.destination}:./",
        ]


Machine: TypeAlias = Device | Remote


def parse_machines(texts: Sequence[str]) -> list[Machine]:
    """Parse the values of `--on`, or raise ConfigError."""
    machines: dict[str, Machine] = {}
    for text in texts:
        machine = _parse_machine(text)
        if machine.name in machines:
            raise ConfigError(f"--on {machine.name} is given twice", "name each machine once")
        machines[machine.name] = machine
    return list(machines.values())


def _parse_machine(text: str) -> Machine:
    if _DEVICE.fullmatch(text):
        return Device(text)
    found = _REMOTE.fullmatch(text)
    if found is None or found[1] in ("cpu", "cuda", "mps"):
        remedy = "write it like pc2, me@rented:2222, pc2:~/my-env, cuda:1 or cpu"
        raise ConfigError(f"--on {text[:80]!r} is not a valid machine name", remedy)
    destination, port, python = found.groups()
    return Remote(destination, None if port is None else int(port), python)


def explain_ssh_failure(machine: Remote, output: Sequence[str]) -> PsycheError:
    """Return why ssh did not connect: Unavailable if the machine may only be off or asleep.

    ssh has one exit code for all of these, so only its words tell them apart.
    """
    text = "\n".join(output)
    login = machine.login
    if "Could not resolve hostname" in text:
        return ConfigError(
            "ssh cannot resolve its host name", "check the name, or add it to ~/.ssh/config"
        )
    if "Host key verification failed" in text:
        return ConfigError("its host key is unknown or has changed", f"check it with: ssh {login}")
    if "Permission denied" in text or "Too many authentication failures" in text:
        remedy = f"unlock your key with ssh-add, or install it with: ssh-copy-id {login}"
        return ConfigError("it accepts none of your ssh keys", remedy)
    cause = output[-1] if output else "it does not answer"
    return Unavailable(cause, f"check it with: ssh {login}")


def explain_rsync_failure(code: int, output: str) -> PsycheError:
    """Return why rsync has failed: Unavailable if the connection is to blame."""
    if "No space left" in output or "quota exceeded" in output:
        return DiskFull("its disk is full", FREE_THE_DISK)
    cause = f"rsync has failed: {next(iter(output.splitlines()), code)}"
    # The exit codes are those of rsync(1).
    if code == 2:
        return ConfigError(
            cause, "make sure that the shell's start-up files on that machine print nothing"
        )
    if code in (1, 3, 4, 11, 23):
        return ConfigError(cause, "fix that error, or list the file in .psycheignore")
    return Unavailable(cause)


class CopyProgress:
    """The sum of rsync's `--progress`, which is per file: macOS's rsync prints no total."""

    def __init__(self) -> None:
        self.done_bytes = 0
        self._whole_files_bytes = 0

    def on_line(self, line: str) -> None:
        if found := _PROGRESS.match(line):
            self.done_bytes = self._whole_files_bytes + int(re.sub(r"\D", "", found[1]) or 0)
            if "#" in line:  # a file's last line has its number
                self._whole_files_bytes = self.done_bytes
