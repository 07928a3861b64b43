"""Joiner passes and knocks, over real gRPC sockets."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest

from psyche_p2p.common.clock import SYSTEM_ENTROPY, SystemClock
from psyche_p2p.common.ids import RoundIndex, Tier
from psyche_p2p.config import run_id
from psyche_p2p.coordinator import Roster, rules_of
from psyche_p2p.coordinator.state.invitations import make_ticket
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.net.bulk.auth import MemberTrust
from psyche_p2p.net.bulk.client import BulkClient, Contact
from psyche_p2p.net.bulk.protocol import Busy, NotAdmitted, NotHeld
from psyche_p2p.net.bulk.rpc import StreamRpc
from psyche_p2p.net.download.parameters import ParameterOffers
from psyche_p2p.net.gossip.statement_pool import StatementPool
from psyche_p2p.node.endpoints.bulk_endpoint import (
    NO_FRONTIER,
    BulkEndpoint,
    Credentials,
    ServedRun,
)
from psyche_p2p.node.joining import admission
from psyche_p2p.node.joining.admission import Joiner, make_pass
from psyche_p2p.node.joining.invite_code import open_voucher
from psyche_p2p.node.joining.inviter import Inviter
from psyche_p2p.node.joining.knock import Knocker, admit, parse_knock_code
from psyche_p2p.node.storage.home import Home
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

CONFIG = make_config(run={"owner": OWNER.peer_id})
RUN, RULES, CLOCK = run_id(CONFIG), rules_of(CONFIG), SystemClock()
HOST, NEWCOMER, STRANGER = make_person("host"), identity(10), identity(11)
TICKET = make_code(RUN, life_ms=2**50).ticket(NEWCOMER)
PARAMETERS = make_blob(1)


@asynccontextmanager
async def hosting(
    folder: Path, inviter: Inviter | None = None, *, is_synced: bool = True
) -> AsyncIterator[Contact]:
    statements = StatementPool(RUN, lambda _: True, NO_FRONTIER, lambda _: None)
    served = ServedRun(CONFIG, open_store(folder), statements)
    served.store.add(PARAMETERS)
    served.offers.offer(ParameterOffer(Tier(0), RoundIndex(0), PARAMETERS.blob_hash, 1))
    credentials = Credentials(HOST.identity, HOST.tls, MemberTrust(CLOCK))
    async with (
        TcpTransport() as transport,
        BulkEndpoint(StreamRpc(transport), credentials, served, CLOCK, inviter=inviter) as bulk,
    ):
        bulk.gatekeeper.is_synced = is_synced
        yield TcpContact(HOST.pinned, f"127.0.0.1:{transport.ports[Service.JOINERS]}")


def client_of(key: Identity, ticket: Ticket | None) -> BulkClient:
    return TcpClient(None, LONG_TIMEOUTS, make_pass=partial(make_pass, key, RUN, ticket))


async def test_invited_key_downloads(tmp_path: Path) -> None:
    async with hosting(tmp_path) as host, client_of(NEWCOMER, TICKET) as client:
        assert [chunk async for chunk in client.fetch(host, PARAMETERS.blob_hash, [0])]
        with pytest.raises(NotHeld):  # past the gate: this host has no token files
            await client.data(host, RUN, "manifest.txt", 0)


async def test_peer_serves_no_ticket_before_it_knows_the_revocations(tmp_path: Path) -> None:
    async with hosting(tmp_path, is_synced=False) as host, client_of(NEWCOMER, TICKET) as client:
        with pytest.raises(Busy, match="has not caught up"):
            await client.data(host, RUN, "manifest.txt", 0)
        with pytest.raises(Busy, match="has not caught up"):
            await anext(client.fetch(host, PARAMETERS.blob_hash, [0]))


@pytest.mark.slow
@pytest.mark.parametrize("who", ["no pass", "no ticket", "another's ticket", "another's pass"])
async def test_uninvited_key_gets_neither_data_nor_parameters(tmp_path: Path, who: str) -> None:
    shown_elsewhere = make_pass(NEWCOMER, RUN, TICKET, STRANGER.peer_id)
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


async def test_strangers_description_orders_no_snapshot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    orders: list[Tier] = []
    monkeypatch.setattr(ParameterOffers, "note_wanted", orders.append)
    async with hosting(tmp_path) as host, joiner_client() as client:
        assert (await client.describe(host, RUN, Tier(0))).config
    assert not orders


def make_inviter(folder: Path) -> Inviter:
    return Inviter(OWNER, RULES, Home(folder), CLOCK, SYSTEM_ENTROPY)


@pytest.mark.slow
async def test_one_typed_code_admits_one_machine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(admission, "_ASK_AGAIN_S", 0.01)
    knocker = Knocker(NEWCOMER, RULES, "laptop", SYSTEM_ENTROPY)
    typed = parse_knock_code(knocker.code, CLOCK.time_ms())
    assert typed is not None
    async with hosting(tmp_path, make_inviter(tmp_path)) as host, joiner_client() as client:
        joiner = Joiner(NEWCOMER, RULES, frozenset(), None, knocker)
        ticket, name = await asyncio.gather(
            joiner.seek_admission(client, [host], CLOCK.time_ms()),
            admit(Home(tmp_path), typed, CLOCK),
        )
    assert name == "laptop"
    roster = Roster(RULES).redeem(NEWCOMER.peer_id, ticket, CLOCK.time_ms())
    assert roster.is_invited(NEWCOMER.peer_id)
    assert Roster(RULES).find_denial(STRANGER.peer_id, ticket, CLOCK.time_ms())


def test_printed_voucher_outlasts_a_restart_but_not_its_uses(tmp_path: Path) -> None:
    inviter, roster = make_inviter(tmp_path), Roster(RULES)
    first = inviter.find_voucher(roster, 1)
    assert make_inviter(tmp_path).find_voucher(roster, 1) == first
    ticket = make_ticket(*open_voucher(RUN, first), NEWCOMER.peer_id)
    used = roster.redeem(NEWCOMER.peer_id, ticket, CLOCK.time_ms())
    assert inviter.is_voucher_spent(used)
    assert inviter.find_voucher(used, 1) != first
