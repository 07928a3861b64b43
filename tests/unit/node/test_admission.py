"""Joiner passes and the LAN prompt, over real gRPC sockets."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import pytest

from psyche_p2p.clock import SYSTEM_ENTROPY, SystemClock
from psyche_p2p.config import run_id
from psyche_p2p.coordinator import Roster, rules_of
from psyche_p2p.coordinator.state.invitations import make_ticket
from psyche_p2p.errors import Rejected
from psyche_p2p.identity import Identity
from psyche_p2p.ids import RoundIndex, Tier
from psyche_p2p.net.bulk.client import BulkClient, Contact
from psyche_p2p.net.bulk.rpc import StreamRpc
from psyche_p2p.net.gossip.statement_pool import StatementPool
from psyche_p2p.net.tasks import cancel_all
from psyche_p2p.net.transport.auth import MemberTrust
from psyche_p2p.net.transport.protocol import Busy, NotAdmitted, NotHeld
from psyche_p2p.node.network import admission
from psyche_p2p.node.network.admission import Inviter, Joiner, make_pass
from psyche_p2p.node.network.bulk_endpoint import NO_FRONTIER, BulkEndpoint, Credentials, ServedRun
from psyche_p2p.node.network.invite_code import choose_run, open_voucher
from psyche_p2p.wire.messages import Ticket
from psyche_p2p.wire.requests import ParameterOffer, Service
from tests.support.coordinator.invited import OWNER, make_code
from tests.support.coordinator.world import identity, make_config
from tests.support.net.builders import (
    LONG_TIMEOUTS,
    joiner_client,
    make_blob,
    make_person,
    open_store,
)
from tests.support.net.tcp import TcpClient, TcpContact, TcpTransport
from tests.support.node.builders import options_of
from tests.support.node.codes import write_code

CONFIG = make_config(run={"owner": OWNER.peer_id}, members={"open": False})
RUN, RULES, CLOCK = run_id(CONFIG), rules_of(CONFIG), SystemClock()
HOST, GUEST, STRANGER = make_person("host"), identity(10), identity(11)
TICKET = make_code(RUN, life_ms=2**50).ticket(GUEST)
PARAMETERS = make_blob(1)


@dataclass
class Operator:
    """Answers the owner's prompts."""

    answer: bool
    questions: list[str] = field(default_factory=list)

    async def confirm(self, question: str) -> bool:
        self.questions.append(question)
        return self.answer


@asynccontextmanager
async def hosting(
    folder: Path, inviter: Inviter | None = None, *, is_synced: bool = True
) -> AsyncIterator[Contact]:
    statements = StatementPool(RUN, lambda _: True, NO_FRONTIER, lambda _: None)
    served = ServedRun(CONFIG, open_store(folder), statements, CLOCK)
    served.store.add(PARAMETERS)
    served.offers.offer(ParameterOffer(Tier(0), RoundIndex(0), PARAMETERS.blob_hash, 1))
    credentials = Credentials(HOST.identity, HOST.tls, MemberTrust(CLOCK))
    prompting = [] if inviter is None else [asyncio.create_task(inviter.run())]
    try:
        async with (
            TcpTransport() as transport,
            BulkEndpoint(StreamRpc(transport), credentials, served, CLOCK, inviter=inviter) as bulk,
        ):
            if is_synced:
                bulk.gatekeeper.is_synced = True
            yield TcpContact(HOST.pinned, f"127.0.0.1:{transport.ports[Service.JOINERS]}")
    finally:
        await cancel_all(prompting)


def client_of(key: Identity, ticket: Ticket | None) -> BulkClient:
    return TcpClient(None, LONG_TIMEOUTS, make_pass=partial(make_pass, key, RUN, ticket))


async def test_invited_key_downloads(tmp_path: Path) -> None:
    async with hosting(tmp_path) as host, client_of(GUEST, TICKET) as client:
        assert [chunk async for chunk in client.fetch(host, PARAMETERS.blob_hash, [0])]
        with pytest.raises(NotHeld):  # past the gate: this host has no token files
            await client.data(host, RUN, "manifest.txt", 0)


async def test_peer_serves_no_ticket_before_it_knows_the_revocations(tmp_path: Path) -> None:
    async with hosting(tmp_path, is_synced=False) as host, client_of(GUEST, TICKET) as client:
        with pytest.raises(Busy, match="has not caught up"):
            await client.data(host, RUN, "manifest.txt", 0)
        with pytest.raises(Busy, match="has not caught up"):
            await anext(client.fetch(host, PARAMETERS.blob_hash, [0]))


@pytest.mark.parametrize("who", ["no pass", "no ticket", "another's ticket", "another's pass"])
async def test_uninvited_key_gets_neither_data_nor_parameters(tmp_path: Path, who: str) -> None:
    shown_elsewhere = make_pass(GUEST, RUN, TICKET, STRANGER.peer_id)
    client = {
        "no pass": joiner_client(),
        "no ticket": client_of(STRANGER, None),
        "another's ticket": client_of(STRANGER, TICKET),
        "another's pass": TcpClient(None, LONG_TIMEOUTS, make_pass=lambda _: shown_elsewhere),
    }[who]
    async with hosting(tmp_path) as host, client:
        with pytest.raises(NotAdmitted):
            await client.data(host, RUN, "manifest.txt", 0)
        with pytest.raises(NotAdmitted):
            await client.manifest(host, PARAMETERS.blob_hash)
        with pytest.raises(NotAdmitted):
            await anext(client.fetch(host, PARAMETERS.blob_hash, [0]))
        assert (await client.describe(host, RUN)).config, "the run's description is public"


async def apply_on_lan(folder: Path, host: Contact, token: bytes) -> Ticket | None:
    """Seek admission as `psyche-peer join` does after it has heard these mDNS records."""
    other = write_code(RUN, [f"/ip4/192.0.2.1/tcp/1/p2p/{STRANGER.peer_id}"])
    owners = write_code(RUN, [f"/ip4/192.0.2.2/tcp/1/p2p/{host.peer}"], lan_token=token)
    options = options_of(folder, invite_code=choose_run([other, owners]), name="laptop")
    async with joiner_client() as client:
        joiner = Joiner(GUEST, RULES, options, None)
        return await joiner.seek_admission(client, [host], CLOCK.time_ms())


@pytest.fixture(autouse=True)
def _poll_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "_ASK_AGAIN_S", 0.0)


async def test_one_confirmation_admits_one_machine_on_the_lan(tmp_path: Path) -> None:
    operator = Operator(answer=True)
    inviter = Inviter(OWNER, RULES, CLOCK, SYSTEM_ENTROPY, operator.confirm)
    async with hosting(tmp_path, inviter) as host:
        ticket = await apply_on_lan(tmp_path, host, inviter.lan_token)
        assert await apply_on_lan(tmp_path, host, inviter.lan_token) == ticket
    (question,) = operator.questions
    assert f"{GUEST.peer_id} ('laptop')" in question
    assert (
        Roster(RULES).redeem(GUEST.peer_id, ticket, CLOCK.time_ms()).is_full_member(GUEST.peer_id)
    )
    assert Roster(RULES).find_denial(STRANGER.peer_id, ticket, CLOCK.time_ms())


async def test_declined_machine_is_refused_and_raises_no_second_prompt(tmp_path: Path) -> None:
    operator = Operator(answer=False)
    inviter = Inviter(OWNER, RULES, CLOCK, SYSTEM_ENTROPY, operator.confirm)
    async with hosting(tmp_path, inviter) as host:
        for _ in range(2):
            with pytest.raises(Rejected, match="is not invited"):
                await apply_on_lan(tmp_path, host, inviter.lan_token)
    assert len(operator.questions) == 1


@pytest.mark.parametrize("token", [b"", b"t" * 16])
async def test_machine_outside_the_lan_raises_no_prompt(tmp_path: Path, token: bytes) -> None:
    operator = Operator(answer=True)
    async with hosting(
        tmp_path, Inviter(OWNER, RULES, CLOCK, SYSTEM_ENTROPY, operator.confirm)
    ) as host:
        with pytest.raises(Rejected, match="is not invited"):
            await apply_on_lan(tmp_path, host, token)
    assert not operator.questions


async def test_owner_without_a_terminal_admits_no_machine_on_the_lan(tmp_path: Path) -> None:
    inviter = Inviter(OWNER, RULES, CLOCK, SYSTEM_ENTROPY, None)
    async with hosting(tmp_path, inviter) as host:
        with pytest.raises(Rejected, match="ask its owner for an invite code"):
            await apply_on_lan(tmp_path, host, inviter.lan_token)


def test_printed_voucher_is_replaced_once_it_is_used_up() -> None:
    inviter, roster = Inviter(OWNER, RULES, CLOCK, SYSTEM_ENTROPY, None), Roster(RULES)
    first = inviter.find_voucher(roster, 1)
    assert inviter.find_voucher(roster, 1) == first
    ticket = make_ticket(*open_voucher(RUN, first), GUEST.peer_id)
    used = roster.redeem(GUEST.peer_id, ticket, CLOCK.time_ms())
    assert inviter.find_voucher(used, 1) != first
