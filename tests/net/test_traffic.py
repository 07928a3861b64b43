"""A peer's meter counts what the kernel does, for its own processes and nobody else's."""

from __future__ import annotations

import os
import socket
import subprocess
import sys

import pytest

from psyche_p2p.net.traffic import TrafficMeter

ASKED, ANSWERED = 300_000, 100_000
OTHER = f"""
import socket, sys
line = socket.create_connection(("127.0.0.1", int(sys.argv[1])))
while line.recv({ASKED}, socket.MSG_WAITALL):
    line.sendall(bytes({ANSWERED}))
"""


def test_bytes_are_counted_once_with_their_headers_and_only_those_to_others() -> None:
    meter, both, neither = TrafficMeter(), TrafficMeter(), TrafficMeter()
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        subprocess.Popen([sys.executable, "-c", OTHER, str(server.getsockname()[1])]) as other,
        server.accept()[0] as line,
    ):
        for _ in range(2):
            line.sendall(bytes(ASKED))
            line.recv(ANSWERED, socket.MSG_WAITALL)
            meter.look([other.pid])
        line.sendall(b"?")  # with which all is acknowledged
        meter.look([other.pid])
        both.look([os.getpid(), other.pid])
        neither.look([])
        other.kill()
    meter.look([other.pid])
    assert 2 * ASKED + 500 < meter.received_bytes < 2.2 * ASKED
    assert meter.sent_bytes == pytest.approx(2 * ANSWERED, rel=0.2)
    assert both.sent_bytes < ANSWERED
    assert neither.sent_bytes == 0
