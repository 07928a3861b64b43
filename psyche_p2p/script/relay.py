"""The stand-in for a trainer process where the trainer is the node's parent, a user's script.

    python -m psyche_p2p.script.relay SOCKET IN OUT

It hands its two pipes to the script that listens on SOCKET, and lives until that closes them.
"""

from __future__ import annotations

import os
import socket
import sys


def _relay(address: str, pipes: list[int]) -> None:
    with socket.socket(socket.AF_UNIX) as parent:
        parent.connect(address)
        socket.send_fds(parent, [b"."], pipes)
        for pipe in pipes:
            os.close(pipe)
        parent.recv(1)


if __name__ == "__main__":
    try:
        _relay(sys.argv[1], [int(number) for number in sys.argv[2:]])
    except OSError:
        sys.exit("the script that trains for this peer has ended")
