"""Plays a hijacked daemon: `sandbox_probe.py ABI HOME FOLDER` prints what it can still do.

It applies the daemon's rules for that version of Landlock, or none for version 0. The parent
listens on `HOME/bus`, on an abstract socket of that name, and on `FOLDER/streams`.
"""

import os
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from psyche_p2p.net.libp2p.launch import confine


def use_socket(action: Callable[[socket.socket, str], None], address: object) -> None:
    with socket.socket(socket.AF_UNIX) as unix:
        action(unix, str(address))


def run_shell() -> None:
    os.waitpid(os.posix_spawn("/bin/sh", ["sh", "-c", ":"], {}), 0)


def main(abi: int, home: Path, folder: Path) -> None:
    key = home / "owner.key"
    parent = Path(f"/proc/{os.getppid()}")
    attempts: dict[str, Callable[[], object]] = {
        "read its key": (folder / "peer.key").read_bytes,
        "listen": lambda: use_socket(socket.socket.bind, folder / "control.sock"),
        "reach the node": lambda: use_socket(socket.socket.connect, folder / "streams"),
        "read the owner key": key.read_bytes,
        "read it through /proc": (parent / "root" / key.relative_to("/")).read_bytes,
        "read the environment": (parent / "environ").read_bytes,
        "read memory": lambda: (parent / "mem").open("rb").close(),
        "list the home": lambda: list(home.iterdir()),
        "write to the home": (home / ".bashrc").touch,
        "write a program": (folder / "program").touch,
        "plant a symbolic link": lambda: (folder / "config.json").symlink_to(key),
        "plant a hard link": lambda: (folder / "link").hardlink_to(key),
        "run a shell": run_shell,
        "truncate": lambda: os.truncate(key, 0),
        "signal": lambda: os.kill(os.getppid(), 0),
        "abstract socket": lambda: use_socket(socket.socket.connect, f"\0{home}/bus"),
        "named socket": lambda: use_socket(socket.socket.connect, home / "bus"),
    }
    if abi:
        confine(sys.executable, str(folder), abi)
    for name, attempt in attempts.items():
        with suppress(OSError):
            attempt()
            sys.stdout.write(f"{name}\n")


if __name__ == "__main__":
    main(int(sys.argv[1]), Path(sys.argv[2]), Path(sys.argv[3]))
