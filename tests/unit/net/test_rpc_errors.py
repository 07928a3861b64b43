"""The text of a failed call is the other peer's, and ends up on this peer's terminal."""

import grpc
import pytest

from psyche_p2p.common.text import is_printable
from psyche_p2p.net.bulk.protocol import from_rpc_error


@pytest.mark.parametrize("code", grpc.StatusCode, ids=lambda code: code.name)
def test_a_peer_cannot_steer_the_terminal_with_its_refusal(code: grpc.StatusCode) -> None:
    details = "\x1b]52;c;cm0gLXJmIH4=\x07\nerror: a forged line"  # OSC 52 sets the clipboard
    error = grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(), details)
    assert is_printable(str(from_rpc_error("anna", error)))
