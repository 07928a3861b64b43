"""Starts a daemon under a seccomp filter that denies Landlock, as an old Docker's does."""

import asyncio
import ctypes
import errno
import struct
import sys

from psyche_p2p.net.libp2p.launch import find_landlock_abi
from psyche_p2p.wire.control import identify_request
from tests.support.net.real import daemon_of

_PR_SET_SECCOMP = 22
_PR_SET_NO_NEW_PRIVS = 38
_SECCOMP_MODE_FILTER = 2
_FILTER = (
    (0x20, 0, 0, 0),  # load the number of the system call
    (0x15, 0, 1, 444),  # if it is landlock_create_ruleset,
    (0x06, 0, 0, 0x50000 | errno.EPERM),  # return an error,
    (0x06, 0, 0, 0x7FFF0000),  # and allow it otherwise
)


def deny_landlock() -> None:
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *line) for line in _FILTER))
    program = struct.pack("HP", len(_FILTER), ctypes.addressof(code))
    libc = ctypes.CDLL(None)
    libc.prctl(_PR_SET_NO_NEW_PRIVS, *map(ctypes.c_long, (1, 0, 0, 0)))
    libc.prctl(_PR_SET_SECCOMP, ctypes.c_long(_SECCOMP_MODE_FILTER), program)


async def does_daemon_answer() -> bool:
    async with daemon_of("alice") as daemon:
        return (await daemon.control.ask(identify_request())).peer == daemon.peer_id


if __name__ == "__main__":
    deny_landlock()
    answers = asyncio.run(does_daemon_answer())
    sys.stdout.write(f"Landlock: {find_landlock_abi()}; the daemon answers: {answers}\n")
