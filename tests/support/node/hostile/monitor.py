"""An audit hook (PEP 578) that records and blocks what a joining peer must never do."""

import os
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import psyche_p2p
from psyche_p2p.common.child import module_command

PEERS = ("127.0.0.1", 9)
"""The peer's own loopback server, through which its trainer reaches the run's peers."""
_INSTALLATION = tuple(
    os.path.realpath(path) for path in (sys.prefix, sys.base_prefix, *psyche_p2p.__path__)
)
_MEMORY_STATISTICS = ("/proc/meminfo", "/sys/fs/cgroup")
_WRITING = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
_CHANGES = {  # the positions of each path, and of its dir_fd
    "os.mkdir": ((0, 2),),
    "os.remove": ((0, 1),),
    "os.rmdir": ((0, 1),),
    "os.chmod": ((0, 2),),
    "os.utime": ((0, 3),),
    "os.truncate": ((0, None),),
    "os.rename": ((0, 2), (1, 3)),
    "os.link": ((0, 2), (1, 3)),
    "os.symlink": ((0, 2), (1, 2)),
}
_RUNS_CODE = ("subprocess.Popen", "os.system", "os.exec", "os.posix_spawn", "pickle.find_class")
SANDBOX = "tests.support.node.hostile.sandbox"
"""The only program that a peer may start, and only for a run that its operator has accepted."""


@dataclass
class Permissions:
    """The operator's decisions so far. Until it consents, nothing is permitted."""

    run_directory: str = ""
    data_directory: str = ""
    summary: str = ""
    """The text that the operator accepted."""
    private_addresses: tuple[str, ...] = ()
    """The addresses of the hosts named with --allow-host."""
    violations: list[str] = field(default_factory=list)

    def shows(self, host: str, port: int) -> bool:
        """Return whether the summary names a host among those that are contacted."""
        line = re.search(r"^contacts: (.*)$", self.summary, re.MULTILINE)
        words = re.split(r"[,;]? ", line[1]) if line else []
        name = f"[{host}]" if ":" in host else host
        is_cdn = any(word.startswith("*.") and name.endswith(word[1:]) for word in words)
        return f"{name}:{port}" in words or (port in (80, 443) and (name in words or is_cdn))


class Monitor:
    """Checks the audit events of all threads. A hook cannot be removed, so use a child process."""

    def __init__(self) -> None:
        self._permissions: Permissions | None = None
        sys.addaudithook(self._on_event)

    @contextmanager
    def enforcing(self, permissions: Permissions) -> Iterator[None]:
        self._permissions = permissions
        try:
            yield
        finally:
            self._permissions = None

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if self._permissions is not None and (
            kind := _find_violation(self._permissions, event, arguments)
        ):
            self._permissions.violations.append(f"{kind}: {event} {arguments!r:.200}")
            raise PermissionError(kind)


def _find_violation(permitted: Permissions, event: str, arguments: tuple[Any, ...]) -> str:
    if event in ("open", "os.listdir", "os.scandir"):
        writes = event == "open" and bool(arguments[2] & _WRITING)
        return _check_path(permitted, arguments[0] or ".", None, writes=writes)
    for path, directory in _CHANGES.get(event, ()):
        dir_fd = None if directory is None else arguments[directory]
        if kind := _check_path(permitted, arguments[path], dir_fd, writes=True):
            return kind
    if event in ("exec", "import", "ctypes.dlopen"):
        source = getattr(arguments[0], "co_filename", arguments[-1 if event != "import" else 1])
        is_file = isinstance(source, str) and Path(source).exists()
        is_foreign = is_file and not _is_below(os.path.realpath(source), *_INSTALLATION)
        return "code" if is_foreign else ""
    if event == "socket.getaddrinfo":
        return "" if arguments[:2] == PEERS or permitted.shows(*arguments[:2]) else "lookup"
    if event in ("socket.connect", "socket.sendto"):
        return "" if _may_connect(permitted, arguments[1]) else "connection"
    if event.startswith("socket.gethostby"):
        return "lookup"
    if event == "subprocess.Popen" and permitted.summary:
        return "" if tuple(arguments[1]) == module_command(SANDBOX) else "code"
    return "code" if event in _RUNS_CODE else ""


def _may_connect(permitted: Permissions, address: Any) -> bool:
    """Permit only the public addresses of shown hosts, which `Internet` marks with their name."""
    if address == PEERS:
        return True
    host = getattr(address, "host", None)
    if host is None or not permitted.shows(host, address[1]):
        return False
    ip = ip_address(address[0])
    return (getattr(ip, "ipv4_mapped", None) or ip).is_global or (
        address[0] in permitted.private_addresses
    )


def _check_path(permitted: Permissions, path: Any, dir_fd: int | None, *, writes: bool) -> str:
    if isinstance(path, int):
        return ""  # checked when it was opened
    start = "" if dir_fd in (None, -1) else f"/proc/self/fd/{dir_fd}"
    real = os.path.realpath(Path(start, os.fsdecode(path)))
    if real == os.devnull or _is_below(real, permitted.run_directory):
        return ""
    if real == str(Path(permitted.run_directory).parent):  # `runs` is created and listed
        return ""
    if writes:
        return "write"
    is_readable = _is_below(real, permitted.data_directory, *_INSTALLATION, *_MEMORY_STATISTICS)
    return "" if is_readable else "read"


def _is_below(path: str, *roots: str) -> bool:
    return any(root and f"{path}/".startswith(f"{root}/") for root in roots)
