"""Launcher that execs a program with a parent-death signal, and may confine it with Landlock.

Usage: `launch.py PLATFORM PARENT FOLDER PROGRAM [ARGUMENT ...]`, in its own interpreter, so it
imports only the standard library. FOLDER is empty for a program that is not confined. A
`preexec_fn` could do the same, but running Python in the fork of a threaded process (gRPC, torch)
can deadlock.

Only Linux has that signal (PR_SET_PDEATHSIG). On macOS a small process watches the parent, and
sends it instead. Landlock (https://docs.kernel.org/userspace-api/landlock.html) needs Linux 5.13,
and no privileges.
"""

import ctypes
import enum
import os
import signal
import struct
import sys
import time

RESOLVER_FILES = ("/etc/resolv.conf", "/etc/hosts", "/etc/nsswitch.conf")
"""The files that Go reads to resolve a name. A rule applies to the target of a symbolic link."""
SCOPED_ABI = 6
"""The version of Landlock that also denies signals and abstract Unix sockets."""
UNIX_SOCKET_ABI = 9
"""The version of Landlock that also denies Unix sockets with a path."""
_BACKLOG_LIMIT = "/proc/sys/net/core/somaxconn"  # without it, Go listens with a backlog of 128
_WATCH_EVERY_S = 0.2

# From <linux/prctl.h> and <linux/landlock.h>. The system calls have these numbers on x86 and ARM.
_PR_SET_PDEATHSIG = 1
_PR_SET_NO_NEW_PRIVS = 38
_CREATE_RULESET = 444
_ADD_RULE = 445
_RESTRICT_SELF = 446
_CREATE_RULESET_VERSION = 1
_RULE_PATH_BENEATH = 1
_SCOPE_SOCKETS_AND_SIGNALS = 0b11
_RIGHT_COUNTS = {1: 13, 2: 14, 3: 15, 5: 16, UNIX_SOCKET_ABI: 17}
"""The number of file system rights, from each version on. A kernel refuses any further bit."""


class _Right(enum.IntFlag):
    EXECUTE = 1 << 0
    READ_FILE = 1 << 2
    MAKE_SOCK = 1 << 9
    RESOLVE_UNIX = 1 << 16


def with_parent_death_signal(command: list[str], *, confined_to: str | None = None) -> list[str]:
    """Wrap a command so that it is killed when the calling process exits.

    With `confined_to`, a directory, the program gets an empty environment, and `confine` restricts
    it if the kernel has Landlock. It must be statically linked.
    """
    launcher = [sys.executable, "-I", "-S", __file__]
    return [*launcher, sys.platform, str(os.getpid()), confined_to or "", *command]


def find_landlock_abi() -> int | None:
    """Return the kernel's version of Landlock; None if it has none, or seccomp denies it."""
    is_linux = sys.platform == "linux"
    if not is_linux:
        return None
    try:
        return _call("syscall", _CREATE_RULESET, 0, 0, _CREATE_RULESET_VERSION)
    except OSError:
        return None


def confine(program: str, folder: str, abi: int) -> None:
    """Leave this thread and its descendants one program, the resolver's files and one directory.

    In that directory they may read files and use sockets, but not write or link. The unconfined
    parent writes and connects there, and would follow a planted link to any file of the user's.
    """
    known_rights = (1 << max(count for since, count in _RIGHT_COUNTS.items() if since <= abi)) - 1
    scopes = _SCOPE_SOCKETS_AND_SIGNALS if abi >= SCOPED_ABI else 0
    network_rights = 0  # a peer dials any port
    attributes = struct.pack("=QQQ", known_rights, network_rights, scopes)
    ruleset = _call("syscall", _CREATE_RULESET, attributes, len(attributes), 0)

    _allow(ruleset, program, _Right.EXECUTE | _Right.READ_FILE)
    in_folder = _Right.READ_FILE | _Right.MAKE_SOCK | _Right.RESOLVE_UNIX
    _allow(ruleset, folder, in_folder & known_rights)
    for path in (*RESOLVER_FILES, _BACKLOG_LIMIT):
        if os.access(path, os.R_OK):
            _allow(ruleset, path, _Right.READ_FILE)

    _call("prctl", _PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)  # which Landlock requires
    _call("syscall", _RESTRICT_SELF, ruleset, 0)
    os.close(ruleset)


def _allow(ruleset: int, path: str, rights: int) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    _call(
        "syscall", _ADD_RULE, ruleset, _RULE_PATH_BENEATH, struct.pack("=Qi", rights, descriptor), 0
    )
    os.close(descriptor)


def _call(name: str, *arguments: int | bytes) -> int:
    """Call a variadic function of libc, which reads each number as a long. Raises OSError."""
    function = getattr(ctypes.CDLL(None, use_errno=True), name)
    words = [ctypes.c_long(each) if isinstance(each, int) else each for each in arguments]
    result: int = function(*words)
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result


def main(platform: str, parent: int, folder: str | None, command: list[str]) -> None:
    program = os.getpid()
    if platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    elif os.fork() == 0:  # the child watches, so that the program has the pid that its parent knows
        _watch(parent, program)
        return
    if os.getppid() != parent:  # it died before the request took effect
        sys.exit(1)
    if folder is None:
        os.execv(command[0], command)
    if platform == "linux" and (abi := find_landlock_abi()) is not None:
        confine(command[0], folder, abi)
    try:
        os.execve(command[0], command, {})
    except PermissionError:  # the dynamic loader is a program too
        sys.exit(f"{command[0]} is not statically linked; install it from a wheel")


def _watch(parent: int, program: int) -> None:
    """Kill the program once its parent is gone; return when the program has ended."""
    os.setsid()  # a terminal's Ctrl-C or hang-up must not end the watch
    os.closerange(0, 3)  # the parent reads the program's pipes to their end
    while os.getppid() == program:
        try:
            os.kill(parent, 0)
        except OSError:
            os.kill(program, signal.SIGKILL)
        time.sleep(_WATCH_EVERY_S)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), sys.argv[3] or None, sys.argv[4:])
