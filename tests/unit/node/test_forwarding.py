"""A member's rollouts reach the founder's server: through the real proxy, gRPC and HTTP client."""

import asyncio
import threading
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from lab.virtual.scenes import ADAMW, tiny_run

from psyche_p2p.annotators.forwarding import ForwardedTeacher, Forwarder
from psyche_p2p.annotators.teachers import API_KEY_VARIABLE, Reply, ServerTeacher
from psyche_p2p.common.clock import SystemClock
from psyche_p2p.common.errors import RemoteError, Unavailable, WireError
from psyche_p2p.config import run_id
from psyche_p2p.config.load import with_changes
from psyche_p2p.crypto.identity import Identity
from psyche_p2p.net.bulk.auth import MemberTrust
from psyche_p2p.net.bulk.client import BulkClient, Contact
from psyche_p2p.net.bulk.protocol import Busy, NotAdmitted
from psyche_p2p.net.bulk.rpc import StreamRpc
from psyche_p2p.net.gossip.statement_pool import StatementPool
from psyche_p2p.net.tasks import cancel_all
from psyche_p2p.node.endpoints.bulk_endpoint import (
    NO_FRONTIER,
    BulkEndpoint,
    Credentials,
    ServedRun,
)
from psyche_p2p.node.endpoints.data_mirror import DataMirror
from psyche_p2p.node.joining.admission import make_pass
from psyche_p2p.wire.messages import Ticket
from psyche_p2p.wire.requests import Service
from tests.support.annotators.teacher_server import Refusal, Settings, Table, serve
from tests.support.coordinator.invited import OWNER, make_code
from tests.support.coordinator.world import identity
from tests.support.net.builders import LONG_TIMEOUTS, joiner_client, make_person, open_store
from tests.support.net.tcp import TcpClient, TcpContact, TcpTransport

VOCAB = 256
HOST, MEMBER, FRIEND = make_person("host"), identity(10), identity(11)
CONFIG = with_changes(
    tiny_run(*ADAMW),
    {
        "run.owner": OWNER.peer_id,
        "model.max_tier": 0,
        "objective.name": "opd",
        "objective.num_generations": 1,
        "objective.max_completion_length": 8,
        "teacher.vocab_size": VOCAB,
    },
)
RUN = run_id(CONFIG)
CODE = make_code(RUN, life_ms=2**50)
RANDOM = np.random.default_rng(0)
LOGITS = 3 * RANDOM.standard_normal((VOCAB, VOCAB))
TABLE: Table = (LOGITS - np.log(np.exp(LOGITS).sum(axis=1, keepdims=True))).astype(np.float32)
REPLIES = [Reply(RANDOM.integers(VOCAB, size=32), start) for start in range(1, 13)]


def words(*values: int) -> bytes:
    return np.array(values, "<u4").tobytes()


@asynccontextmanager
async def founding(folder: Path, url: str) -> AsyncIterator[Contact]:
    clock = SystemClock()
    statements = StatementPool(RUN, lambda _: True, NO_FRONTIER, lambda _: None)
    served = ServedRun(CONFIG, open_store(folder), statements)
    served.forwarder = Forwarder(CONFIG, url, "vllm")
    credentials = Credentials(HOST.identity, HOST.tls, MemberTrust(clock))
    async with (
        TcpTransport() as transport,
        BulkEndpoint(StreamRpc(transport), credentials, served, clock) as bulk,
    ):
        bulk.gatekeeper.is_synced = True
        yield TcpContact(HOST.pinned, f"127.0.0.1:{transport.ports[Service.JOINERS]}")


def client_of(key: Identity, ticket: Ticket | None) -> BulkClient:
    return TcpClient(None, LONG_TIMEOUTS, make_pass=partial(make_pass, key, RUN, ticket))


@asynccontextmanager
async def joining(*known: Contact) -> AsyncIterator[ForwardedTeacher]:
    async def find_contacts() -> Sequence[Contact]:
        return known

    async with (
        client_of(MEMBER, CODE.ticket(MEMBER)) as client,
        DataMirror(RUN, HOST.identity.peer_id, {}) as mirror,
    ):
        mirror.open(client, find_contacts)
        yield ForwardedTeacher(mirror.score_address)


@pytest.mark.slow
@pytest.mark.parametrize("top", [0, 8])
async def test_member_gets_the_servers_scores(tmp_path: Path, top: int) -> None:
    with serve(TABLE) as url:
        expected = ServerTeacher(url, "vllm").score(REPLIES, top)
        async with founding(tmp_path, url) as founder, joining(founder) as teacher:
            found = await asyncio.to_thread(teacher.score, REPLIES, top)
    for ours, theirs in zip(found, expected, strict=True):
        np.testing.assert_allclose(ours.logprobs_t, theirs.logprobs_t, rtol=1e-3)
        order_tk = theirs.top_ids_tk.argsort(axis=1)
        assert np.array_equal(ours.top_ids_tk, np.take_along_axis(theirs.top_ids_tk, order_tk, 1))
        true_tk = np.take_along_axis(theirs.top_logprobs_tk, order_tk, axis=1)
        np.testing.assert_allclose(ours.top_logprobs_tk, true_tk, atol=1 / 16)


def test_score_takes_at_most_40_bytes_per_token_with_its_request() -> None:
    """The worst case: top-k ids that are spread evenly over a vocabulary of 2^18 tokens."""

    def scatter(response: Any) -> Any:
        positions = response["choices"][0]["prompt_logprobs"]
        for at, token in enumerate(tokens[1:], 1):
            others = RANDOM.choice(1 << 18, 8, replace=False)
            positions[at] = {str(other): {"logprob": -3.0} for other in others}
            positions[at][str(token)] = {"logprob": -9.0}
        return response

    tokens = REPLIES[0].tokens
    request = words(8, 8, *tokens)
    with serve(TABLE, scatter) as url:
        response = Forwarder(CONFIG, url, "vllm").answer(request)
    assert response is not None
    assert len(request) + len(response) <= 40 * (len(tokens) - 8)


@pytest.mark.slow
async def test_outage_reveals_nothing_of_the_server_and_ends_with_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(response: Any) -> Any:
        if is_down:
            raise Refusal(500, f"private reply of {url} to sk-secret")
        return response

    is_down = True
    monkeypatch.setenv(API_KEY_VARIABLE, "sk-secret")
    with serve(TABLE, fail, Settings(api_key="sk-secret")) as url:
        async with founding(tmp_path, url) as founder, joining(founder) as teacher:
            with pytest.raises(
                Unavailable, match=r": its teacher's server does not score; ask"
            ) as caught:
                await asyncio.to_thread(teacher.score, REPLIES[:1], 8)
            is_down = False
            assert await asyncio.to_thread(teacher.score, REPLIES[:1], 8)
    assert "private" not in str(caught.value)
    logged = str([vars(record) for record in caplog.records])
    assert "private reply" in logged, "the founder learns the cause"
    assert url not in logged
    assert "sk-secret" not in logged


async def test_absent_founder_is_an_outage() -> None:
    async with joining() as teacher:
        with pytest.raises(Unavailable, match="the founder's peer is offline"):
            await asyncio.to_thread(teacher.score, REPLIES[:1], 8)


@pytest.mark.slow
async def test_only_invited_peers_are_served(tmp_path: Path) -> None:
    asked: list[Any] = []
    with serve(TABLE, asked.append) as url:
        async with founding(tmp_path, url) as founder:
            for client in (
                joiner_client(),
                client_of(FRIEND, None),
                client_of(FRIEND, CODE.ticket(MEMBER)),
            ):
                async with client:
                    with pytest.raises(NotAdmitted):
                        await client.score(founder, words(1, 8, 5, 6), 60)
    assert not asked


@pytest.mark.slow
async def test_each_invited_peer_has_its_own_limit_which_cancelling_does_not_lift(
    tmp_path: Path,
) -> None:
    may_answer = threading.Event()
    request = words(1, 8, 5, 6)
    with serve(TABLE, lambda response: may_answer.wait() and response) as url:
        async with (
            founding(tmp_path, url) as founder,
            client_of(MEMBER, CODE.ticket(MEMBER)) as greedy,
            client_of(FRIEND, CODE.ticket(FRIEND)) as other,
        ):
            calls = [asyncio.create_task(greedy.score(founder, request, 60)) for _ in range(9)]
            try:
                (refused,), admitted = await asyncio.wait(
                    calls, return_when=asyncio.FIRST_COMPLETED
                )
                assert isinstance(refused.exception(), Busy)
                with pytest.raises(RemoteError, match="did not accept"):  # past the limiter
                    await other.score(founder, b"", 60)
                await cancel_all(admitted)
                for _ in range(3):  # the server still works on the cancelled calls
                    with pytest.raises(Busy):
                        await greedy.score(founder, b"", 60)
            finally:
                may_answer.set()


@pytest.mark.parametrize(
    "asked",
    [
        b'{"prompt": "Write a poem", "max_tokens": 999}   ',
        words(1, 8, 5, 6) + b"\0",
        words(1, 8, 5),
        words(0, 8, 5, 6),
        words(2, 8, 5, 6),
        words(1, 9, 5, 6),
        words(1, 8, 5, VOCAB),
        words(1, 8, *[5] * 66),
    ],
    ids=["json", "ragged", "short", "start 0", "no reply", "top-k", "token", "long"],
)
def test_nothing_but_a_rollout_of_the_run_reaches_the_server(asked: bytes) -> None:
    with pytest.raises(WireError):
        Forwarder(CONFIG, "http://127.0.0.1:1", "vllm").answer(asked)


@pytest.mark.parametrize(
    "response",
    [b"", np.full(2, np.nan, "<f2").tobytes(), bytes(4), bytes(40)],
    ids=["empty", "nan", "no top-k", "no frame"],
)
def test_founders_malformed_scores_are_refused(
    response: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ForwardedTeacher, "_post", lambda *_: (200, response))
    with pytest.raises(WireError):
        ForwardedTeacher("http://proxy").score([Reply(np.arange(3), 1)], 8)
