"""Fetching run descriptions when a peer hangs, on real sockets."""

import asyncio
from pathlib import Path

import grpc
import pytest

from psyche_p2p.common.ids import Height
from psyche_p2p.config import canonical_bytes, run_id
from psyche_p2p.net.bulk.chunks import ChunkReader
from psyche_p2p.net.bulk.client import CallTimeouts
from psyche_p2p.net.bulk.protocol import MEMBER_SERVICE
from psyche_p2p.net.bulk.server import Call, CallWrapper
from psyche_p2p.net.limits import CallLimits
from psyche_p2p.node.joining.find_run import describe
from psyche_p2p.wire.requests import RunDescription
from tests.support.coordinator.world import make_config
from tests.support.net.builders import FixedDescription, make_person, member_client, serve_members
from tests.support.net.tcp import TcpContact
from tests.support.timeouts import NEVER_S

CONFIG = make_config()
RUN = run_id(CONFIG)
PEOPLE = [make_person(f"member {number}") for number in range(2)]
ALICE = make_person("alice")
LONG_LIMITS = CallLimits(stall_s=NEVER_S)
LONG_TIMEOUTS = CallTimeouts(answer_s=NEVER_S, stall_s=NEVER_S)
DESCRIPTION = FixedDescription(
    RUN, RunDescription(canonical_bytes(CONFIG), None, None, Height(0), ())
)


def silent(wrapper: CallWrapper, _: ChunkReader) -> grpc.GenericRpcHandler:
    """Build the service of a frozen process."""

    async def hang(_: Call, __: bytes) -> None:
        await asyncio.Event().wait()

    methods = {"Describe": wrapper.stream(hang)}
    return grpc.method_handlers_generic_handler(MEMBER_SERVICE, methods)


@pytest.mark.parametrize("is_refused", [False, True], ids=["one hangs", "one hangs, one is down"])
async def test_hung_peer_does_not_block_describe(is_refused: bool, tmp_path: Path) -> None:
    async with (
        serve_members(
            PEOPLE[0], tmp_path / "0", [ALICE], limits=LONG_LIMITS, make_service=silent
        ) as hanging,
        serve_members(PEOPLE[1], tmp_path / "1", [ALICE], described=DESCRIPTION) as good,
        member_client(ALICE, LONG_TIMEOUTS) as client,
    ):
        contacts = [hanging.contact(), good.contact()]
        if is_refused:
            contacts.append(TcpContact(make_person("down").pinned, "127.0.0.1:1"))
        descriptions = await describe(client, contacts, RUN, straggler_s=0.5)
        assert [description.contact for description in descriptions] == [good.contact()]
