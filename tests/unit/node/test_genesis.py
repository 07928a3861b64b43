"""Genesis: its inputs, agreement under reordering and attack, and errors on a mismatch."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from psyche_p2p.clock import SystemClock
from psyche_p2p.config import RunConfig, run_id
from psyche_p2p.consensus import IdentitySigner, SignatureChecker, find_genesis_fault
from psyche_p2p.coordinator.log_format import LogHead, begin_log, encode_log_head
from psyche_p2p.data.manifest import Manifest, encode_manifest, make_manifest
from psyche_p2p.errors import ConfigError, DataError, ModelError
from psyche_p2p.events import JoinRefused
from psyche_p2p.ids import BlobHash, BlockHash, Height, PeerId, SchemaHash, View, short_id
from psyche_p2p.model.spec.init import initial_roots
from psyche_p2p.model.spec.schema import Schema, encode_schema, model_schema, schema_hash
from psyche_p2p.node.network.bulk_endpoint import ServedRun
from psyche_p2p.node.storage.wal import open_wal
from psyche_p2p.node.sync import genesis
from psyche_p2p.node.sync.genesis import Founder
from psyche_p2p.node.sync.genesis_inputs import (
    GenesisInputs,
    OtherPeers,
    compute_genesis_inputs,
    require_checkpoint,
    require_matching_genesis,
)
from psyche_p2p.train.ipc.messages import Ready
from psyche_p2p.wire import Envelope, Vote, VoteStep
from tests.support.coordinator.invited import make_code
from tests.support.coordinator.recorded import Recorded
from tests.support.coordinator.world import identity, make_config, make_join, param_roots
from tests.support.net.builders import joiner_client, make_person, serve_joiners, serve_members
from tests.support.node.fixed_directory import FixedDirectory, served_run

FIRST = param_roots(7)
NEW = make_config()
RESUMED = make_config(resume={"param_root": FIRST[-1].hex(), "round": 7})
OURS = model_schema(NEW.model)
OUR_HASH = schema_hash(OURS)


def ready(**changes: Any) -> Ready:
    values: dict[str, Any] = {
        "device": "cpu",
        "precision": "float32",
        "parameters": 1,
        "schema_hash": OUR_HASH,
        "data_manifest": b"\xdd" * 32,
        "roots": FIRST[:1],
        "memory_bytes": 1,
        "seconds": 1.0,
        "first_roots": (),
    }
    return Ready(**values | changes)


# Genesis inputs


def test_new_run_starts_from_seeded_weights() -> None:
    result = asyncio.run(compute_genesis_inputs(NEW, ready(), OUR_HASH))
    assert result is not None
    assert result.param_roots == initial_roots(NEW.model, NEW.run.seed)
    assert asyncio.run(compute_genesis_inputs(NEW, None, OUR_HASH)) is None  # a witness


def test_resumed_run_needs_a_founder_with_the_whole_checkpoint() -> None:
    result = asyncio.run(compute_genesis_inputs(RESUMED, ready(first_roots=FIRST), OUR_HASH))
    assert result is not None
    assert result.param_roots == param_roots(7)
    for less in ((), FIRST[:2]):
        assert (
            asyncio.run(compute_genesis_inputs(RESUMED, ready(first_roots=less), OUR_HASH)) is None
        )


def test_peer_without_the_checkpoint_can_found_if_the_config_names_all_roots() -> None:
    named = make_config(
        resume={
            "param_root": FIRST[-1].hex(),
            "tier_roots": tuple(root.hex() for root in FIRST[:-1]),
        }
    )
    result = [
        asyncio.run(compute_genesis_inputs(named, ready(first_roots=roots), OUR_HASH))
        for roots in (FIRST, ())
    ]
    assert result[0] is not None
    assert result == [result[0], replace(result[0], is_held=False)]


def test_another_checkpoint_is_refused_with_both_roots() -> None:
    require_checkpoint(RESUMED, ready(first_roots=FIRST))
    require_checkpoint(RESUMED, ready())
    other = param_roots(8)
    with pytest.raises(
        ModelError, match=f"root is {other[-1].hex()}, run test begins with {FIRST[-1].hex()}"
    ):
        require_checkpoint(RESUMED, ready(first_roots=other))


def test_a_checkpoint_for_a_new_run_is_refused() -> None:
    require_checkpoint(NEW, ready())
    with pytest.raises(ConfigError, match="its seed, not from a checkpoint; create a run that"):
        require_checkpoint(NEW, ready(first_roots=FIRST))


# Agreement on the genesis

TWO = make_config(members={"init_min_members": 2, "waiting_for_members_extra_s": 0.001})
OTHER_SCHEMA = SchemaHash(b"o" * 32)
TIMEOUT_S = 60.0


class Stage:
    """One founder, with a pluggable `send` and a fake view of the other peers."""

    def __init__(
        self,
        number: int,
        folder: Path,
        schema: SchemaHash = OUR_HASH,
        config: RunConfig = TWO,
        *,
        has_parameters: bool = True,
    ) -> None:
        self.send: Callable[[Envelope], None] = lambda _: None
        self.refused: list[JoinRefused] = []
        self.answers = asyncio.Event()
        self.answers.set()
        self._schema = schema
        self._config = config
        self._has_parameters = has_parameters
        signer = IdentitySigner(identity(number), run_id(config))
        self.peer = signer.peer
        wal = open_wal(folder / f"wal{number}", run_id(config))
        join = replace(make_join(), schema_hash=schema)
        self.founder = Founder(config, signer, join, self._publish, wal, self, SystemClock())
        self.receive = self.founder.on_envelope

    def _publish(self, message: Envelope | JoinRefused) -> None:
        if isinstance(message, JoinRefused):
            self.refused.append(message)
        else:
            self.send(message)

    async def run(self) -> LogHead:
        return await self.founder.run(self._find_ours)

    async def fetch_genesis(self) -> None:
        """Report no genesis, but only once `answers` is set."""
        await self.answers.wait()

    poll_genesis = fetch_genesis

    async def explain(self, peer: PeerId, schema: SchemaHash) -> str:
        """Return a fake explanation of the mismatch."""
        return f"{peer} begins with {schema.hex()[:8]}"

    async def _find_ours(self) -> GenesisInputs:
        roots = param_roots(0, self._config.model.max_tier + 1)
        data = BlobHash(bytes(32))
        return GenesisInputs(run_id(self._config), self._schema, roots, data, self._has_parameters)


async def found_with_hanging_queries(folder: Path) -> list[LogHead]:
    """Run two founders whose queries hang from their join until their vote."""
    founders = [Stage(number, folder) for number in (1, 2)]
    signed = set[PeerId]()

    def send(sender: Stage, other: Stage, envelope: Envelope) -> None:
        if isinstance(envelope.message, Vote):
            signed.add(sender.peer)
            sender.answers.set()
        elif sender.peer not in signed:
            sender.answers.clear()
        other.receive(envelope)

    for stage, other in (founders, founders[::-1]):
        stage.send = partial(send, stage, other)
    runs = asyncio.gather(*(stage.run() for stage in founders))
    return list(await asyncio.wait_for(runs, TIMEOUT_S))


def test_unresponsive_peer_does_not_block_founders(tmp_path: Path) -> None:
    heads = asyncio.run(found_with_hanging_queries(tmp_path))
    assert heads[0].genesis == heads[1].genesis


async def found_with_parameters_of(folder: Path, *have: bool, timeout_s: float) -> list[LogHead]:
    first, other = (
        Stage(number, folder, has_parameters=has) for number, has in enumerate(have, start=1)
    )
    first.send, other.send = other.receive, first.receive
    return list(await asyncio.wait_for(asyncio.gather(first.run(), other.run()), timeout_s))


def test_founder_without_weights_needs_a_founder_that_has_them(tmp_path: Path) -> None:
    """Otherwise no peer could start training."""
    heads = asyncio.run(found_with_parameters_of(tmp_path, True, False, timeout_s=TIMEOUT_S))
    assert len(heads[0].genesis.founders) == 2
    (tmp_path / "none").mkdir()
    with pytest.raises(asyncio.TimeoutError):
        asyncio.run(found_with_parameters_of(tmp_path / "none", False, False, timeout_s=2.0))


async def found_with_a_vote_that_comes_first(folder: Path) -> list[LogHead]:
    early, late = Stage(1, folder), Stage(2, folder)
    held: list[Envelope] = []

    def to_late(envelope: Envelope) -> None:
        """The first one's vote overtakes its join."""
        if isinstance(envelope.message, Vote):
            late.receive(envelope)
            for waiting in held:
                late.receive(waiting)
        else:
            held.append(envelope)

    early.send, late.send = to_late, early.receive
    runs = asyncio.gather(early.run(), late.run())
    return list(await asyncio.wait_for(runs, TIMEOUT_S))


def test_vote_that_overtakes_its_join_is_counted(tmp_path: Path) -> None:
    heads = asyncio.run(found_with_a_vote_that_comes_first(tmp_path))
    assert heads[0].genesis == heads[1].genesis
    assert [head.founding.view for head in heads if head.founding] == [0, 0], "not a second attempt"


class Warned(logging.Handler):
    """A log handler that signals once `count` peers were warned about."""

    def __init__(self, count: int) -> None:
        super().__init__(logging.WARNING)
        self._count = count
        self.warnings: dict[str, str] = {}
        self.enough = asyncio.Event()

    def emit(self, record: logging.LogRecord) -> None:
        fields = getattr(record, "fields", {})
        self.warnings[fields["peer"]] = f"{record.getMessage()}: {fields['cause']}"
        if len(self.warnings) == self._count:
            self.enough.set()


async def warnings_of_two_who_differ(folder: Path) -> tuple[dict[str, str], list[PeerId]]:
    first, other = Stage(1, folder), Stage(2, folder, OTHER_SCHEMA)
    first.send, other.send = other.receive, first.receive
    warned = Warned(2)
    logger = logging.getLogger(genesis.__name__)
    logger.addHandler(warned)
    works = [asyncio.create_task(stage.run()) for stage in (first, other)]
    try:
        await asyncio.wait_for(warned.enough.wait(), TIMEOUT_S)
    finally:
        logger.removeHandler(warned)
        for work in works:
            work.cancel()
        ended = await asyncio.gather(*works, return_exceptions=True)
    assert all(isinstance(end, asyncio.CancelledError) for end in ended), "nothing is founded"
    return warned.warnings, [first.peer, other.peer]


def test_mismatched_founders_do_not_agree_and_log_why(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(genesis, "_REPORT_S", 0.1)
    warnings, (first, other) = asyncio.run(warnings_of_two_who_differ(tmp_path))
    text = "a peer signed a different genesis"
    assert warnings == {
        short_id(first): f"{text}: {first} begins with {OUR_HASH.hex()[:8]}",
        short_id(other): f"{text}: {other} begins with 6f6f6f6f",
    }


def test_unexplained_disagreement_is_only_a_warning_if_it_lasts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Many honest founders often differ in their first attempt."""
    stage = Stage(1, tmp_path)
    founder, other = stage.founder, IdentitySigner(identity(2), run_id(TWO))
    monkeypatch.setattr(stage, "explain", AsyncMock(return_value=""))
    monkeypatch.setattr(founder, "_is_time", lambda: True)
    monkeypatch.setattr(founder, "_inputs", asyncio.run(stage._find_ours()))
    join = replace(make_join(), schema_hash=OUR_HASH, nonce=SystemClock().time_ms())
    stage.receive(other.seal(join))
    stage.receive(other.seal(Vote(Height(0), View(0), VoteStep.PREVOTE, BlockHash(b"x" * 32))))
    for count in (0, 1):
        asyncio.run(founder._report())
        assert caplog.messages.count("a peer signed a different genesis") == count


def test_founders_renew_their_joins_together(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every renewal changes the genesis: spread over time, those of 32 would never let it rest."""
    founder, now_s = Stage(1, tmp_path).founder, 0
    monkeypatch.setattr(founder, "_is_time_in", lambda _: True)
    monkeypatch.setattr(SystemClock, "time_ms", lambda _: 1000 * now_s)
    joined_s, renewals = list(range(100, 110)), set()
    for now_s in range(110, 170):
        for place, since_s in enumerate(joined_s):
            if founder._is_time_to_renew(now_s - since_s):
                joined_s[place] = now_s
                renewals.add(now_s)
    assert renewals == {120, 140, 160}


# Attacks on genesis

STRANGER = identity(9)
THREE = {"init_min_members": 3, "waiting_for_members_extra_s": 0.5}
OPEN = make_config(members=THREE)
CLOSED = make_config(
    members=THREE | {"allowlist": [identity(number).peer_id for number in (1, 2, 3)]}
)


OWNER = identity(8)
OWNED = make_config(
    run={"owner": OWNER.peer_id},
    members={
        "init_min_members": 2,
        "waiting_for_members_extra_s": 0.5,
        "open": True,
        "allowlist": [identity(number).peer_id for number in (1, 2)],
    },
)


class Attacker:
    """An attacker that reacts to each of the founders' messages."""

    def __init__(self, config: RunConfig, founders: list[Stage]) -> None:
        self._signer = IdentitySigner(STRANGER, run_id(config))
        self._founders = founders
        self.join = replace(make_join(nonce=SystemClock().time_ms()), schema_hash=OUR_HASH)

    def broadcast(self, message: Any) -> None:
        for founder in self._founders:
            founder.receive(self._signer.seal(message))

    def on_silence(self, _envelope: Envelope | None) -> None:
        """Join, and never vote."""
        self.broadcast(self.join)

    def on_signing(self, envelope: Envelope) -> None:
        """Co-sign every vote."""
        self.broadcast(envelope.message if isinstance(envelope.message, Vote) else self.join)

    def on_hurry(self, envelope: Envelope) -> None:
        """Vote in the highest possible attempt."""
        self.on_silence(envelope)
        self.broadcast(Vote(Height(0), View(2**63 - 1), VoteStep.PRECOMMIT, BlockHash(b"x" * 32)))

    def on_lure(self, envelope: Envelope) -> None:
        """Vote one attempt above the last vote, so that no two founders meet in one."""
        self.broadcast(self.join)
        if isinstance(envelope.message, Vote):
            later = View(envelope.message.view + 1)
            self.broadcast(Vote(Height(0), later, VoteStep.PRECOMMIT, BlockHash(b"x" * 32)))

    def on_restlessness(self, _envelope: Envelope) -> None:
        """Send a different join each time, so that no two founders see the same."""
        self.join = replace(self.join, nonce=self.join.nonce + 1)
        self.broadcast(self.join)

    def on_future(self, _envelope: Envelope) -> None:
        """Join with a time 1,000 years ahead, before which no block could be decided."""
        self.broadcast(replace(self.join, nonce=SystemClock().time_ms() + 1000 * 365 * 86_400_000))


def test_refused_join_is_reported_once(tmp_path: Path) -> None:
    founder = Stage(1, tmp_path, config=CLOSED)
    for _ in range(2):
        Attacker(CLOSED, [founder]).on_silence(None)
    reason = f"{short_id(STRANGER.peer_id)} is not invited to this run"
    assert founder.refused == [JoinRefused(STRANGER.peer_id, reason)]


async def found_in_spite_of(how: str, config: RunConfig, folder: Path) -> list[LogHead]:
    founders = [Stage(number, folder, config=config) for number in (1, 2, 3)]
    disturb = getattr(Attacker(config, founders), f"on_{how}")

    def send(sender: Stage, envelope: Envelope) -> None:
        for founder in founders:
            if founder is not sender:
                founder.receive(envelope)
        disturb(envelope)

    for founder in founders:
        founder.send = partial(send, founder)
    runs = asyncio.gather(*(founder.run() for founder in founders))
    return list(await asyncio.wait_for(runs, TIMEOUT_S))


@pytest.mark.parametrize(
    ("how", "config", "count"),
    [
        ("silence", CLOSED, 3),
        ("signing", CLOSED, 3),
        ("hurry", CLOSED, 3),
        ("silence", OPEN, 3),
        ("signing", OPEN, 4),  # an open run admits a peer that cooperates
        ("hurry", OPEN, 3),
        ("lure", OPEN, 3),
        ("restlessness", OPEN, 3),
        ("future", OPEN, 3),
    ],
)
def test_attacker_cannot_stall_or_corrupt_genesis(
    how: str, config: RunConfig, count: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(genesis, "_ATTEMPT_MS", 1000)
    heads = asyncio.run(found_in_spite_of(how, config, tmp_path))
    assert len({encode_log_head(head) for head in heads}) == 1
    state = begin_log(heads[0])
    assert len(state.members) == count
    assert state.time_ms <= SystemClock().time_ms()


async def founded_among_a_crowd(folder: Path, monkeypatch: pytest.MonkeyPatch) -> Founder:
    """Run a founder that sees a new join before each attempt."""
    monkeypatch.setattr(genesis, "MAX_READY", 60)
    stage = Stage(1, folder)
    stage.founder._inputs = await stage._find_ours()
    stage.founder._send_join()
    monkeypatch.setattr(genesis, "_LONGEST_WAIT", 0)
    for number in range(2, 100):
        signer = IdentitySigner(identity(number), run_id(TWO))
        join = replace(make_join(nonce=SystemClock().time_ms()), schema_hash=OUR_HASH)
        stage.receive(signer.seal(join))
        assert stage.founder._try_to_found() is None
    return stage.founder


def test_founder_memory_is_bounded_under_a_join_flood(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    founder = asyncio.run(founded_among_a_crowd(tmp_path, monkeypatch))
    assert len(founder._ready) == 60
    assert len(founder._documents) == 32
    assert founder._founding.get_documents() <= founder._documents.keys()


async def found_with_an_owner(folder: Path, crowd: int) -> LogHead:
    """Run two founders, the first with the owner's key, and Sybils that sign another genesis."""
    founders = [Stage(number, folder, config=OWNED) for number in (1, 2)]
    sybils = [IdentitySigner(identity(20 + number), run_id(OWNED)) for number in range(crowd)]
    join = replace(make_join(nonce=SystemClock().time_ms()), schema_hash=OUR_HASH)
    owner = IdentitySigner(OWNER, run_id(OWNED))

    def send(sender: Stage, envelope: Envelope) -> None:
        envelopes = [envelope]
        if isinstance(envelope.message, Vote):
            other = replace(envelope.message, block_hash=BlockHash(b"x" * 32))
            envelopes += [signer.seal(other) for signer in sybils]
            envelopes += [owner.seal(envelope.message)] if sender is founders[0] else []
        else:
            envelopes += [signer.seal(join) for signer in sybils]
        for founder in founders:
            for each in envelopes:
                if each.sender != founder.peer:
                    founder.receive(each)

    for founder in founders:
        founder.send = partial(send, founder)
    heads = await asyncio.wait_for(
        asyncio.gather(*(founder.run() for founder in founders)), TIMEOUT_S
    )
    assert len({encode_log_head(head) for head in heads}) == 1
    return heads[0]


@pytest.mark.parametrize("crowd", [0, 3])
def test_owners_signature_decides_against_sybil_votes(
    crowd: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(genesis, "_ATTEMPT_MS", 1000)
    head = asyncio.run(found_with_an_owner(tmp_path, crowd))
    assert len(begin_log(head).members) == 2
    assert find_genesis_fault(head, SignatureChecker(run_id(OWNED))) is None
    assert head.founding is not None
    signed = [
        signature for signature in head.founding.signatures if signature.voter != OWNER.peer_id
    ]
    alone = replace(head, founding=replace(head.founding, signatures=tuple(signed)))
    fault = f"the run's owner, {OWNER.peer_id}, has not signed the genesis"
    assert find_genesis_fault(alone, SignatureChecker(run_id(OWNED))) == fault


@pytest.mark.parametrize("is_open", [False, True])
async def test_sybil_keys_that_sign_along_do_not_become_founders(
    tmp_path: Path, is_open: bool
) -> None:
    """100 uninvited keys, and five that share one single-use invitation, all sign the genesis."""
    members = {"init_min_members": 2, "waiting_for_members_extra_s": 0.001, "open": is_open}
    config = make_config(run={"owner": identity(1).peer_id}, members=members)
    owner, code = (
        Stage(1, tmp_path, config=config),
        make_code(run_id(config), identity(1), 1, 2**50),
    )
    join = replace(make_join(nonce=SystemClock().time_ms()), schema_hash=OUR_HASH)
    keys = [identity(100 + number) for number in range(105)]
    signers = [IdentitySigner(key, run_id(config)) for key in keys]
    for number, (key, signer) in enumerate(zip(keys, signers, strict=True)):
        owner.receive(signer.seal(replace(join, ticket=code.ticket(key) if number < 5 else None)))

    def sign_along(envelope: Envelope) -> None:
        for signer in signers if isinstance(envelope.message, Vote) else ():
            asyncio.get_running_loop().call_soon(owner.receive, signer.seal(envelope.message))

    owner.send = sign_along
    founders = {founder.peer for founder in (await owner.run()).genesis.founders}
    assert founders == {owner.peer, min(key.peer_id for key in keys[:5])}


async def found_by_the_owner_itself(config: RunConfig, folder: Path) -> list[LogHead]:
    owner, other = Stage(1, folder, config=config), Stage(2, folder, config=config)
    owner.send, other.send = other.receive, owner.receive
    runs = asyncio.gather(owner.run(), other.run())
    return list(await asyncio.wait_for(runs, TIMEOUT_S))


def test_an_owner_that_trains_signs_once_as_founder_and_owner(tmp_path: Path) -> None:
    members = {"init_min_members": 2, "waiting_for_members_extra_s": 0.001}
    allowlist = {"allowlist": [identity(2).peer_id]}
    config = make_config(run={"owner": identity(1).peer_id}, members=members | allowlist)
    heads = asyncio.run(found_by_the_owner_itself(config, tmp_path))
    for head in heads:
        assert find_genesis_fault(head, SignatureChecker(run_id(config))) is None
        assert head.founding is not None
        assert len(head.founding.signatures) == 2


# Explaining a mismatch between two peers, on real sockets

OTHER = {**OURS, "config.qk_norm": "True", "tensor.embed_tokens.weight": "float32[1, 1]"}
OTHER = dict(sorted(OTHER.items()))
OTHER_HASH = schema_hash(OTHER)
OUR_FILES = make_manifest("bytes", [("abc.py", b"def"), ("zlib.py", b"")])
OTHER_FILES = make_manifest("bytes", [("abc.py", b"fed"), ("zlib.py", b"")])
HEAD = Recorded(NEW).head
HONEST, ATTACKER = make_person("she"), make_person("attacker")


def serving(schema: Schema | bytes = OURS, files: Manifest = OUR_FILES) -> ServedRun:
    """Serve a run with this schema and manifest; a schema of bytes is served verbatim."""
    served = served_run(NEW)
    served.manifest = encode_manifest(files)
    if isinstance(schema, bytes):
        setattr(served, "schema", lambda: schema)  # noqa: B010 - mypy knows no better way
    else:
        served.model_schema = schema
    return served


def play(
    folder: Path,
    honest_run: ServedRun,
    act: Callable[[OtherPeers], Awaitable[str | None]],
    *forged_runs: ServedRun,
) -> str | None:
    """Call `act` against a Byzantine peer followed by an honest one."""

    async def run() -> str | None:
        async with (
            serve_members(HONEST, folder / "hers", []) as host,
            serve_members(ATTACKER, folder / "attacker", []) as attacker,
            serve_joiners(host, [], described=honest_run) as joiner_port,
            serve_joiners(
                attacker, [], described=forged_runs[0] if forged_runs else None
            ) as attacker_port,
            joiner_client() as client,
        ):
            contacts = [attacker.contact(attacker_port), host.contact(joiner_port)]
            return await act(OtherPeers(serving(), client, FixedDirectory(contacts)))

    return asyncio.run(run())


def begin(
    folder: Path,
    honest_run: ServedRun,
    head: LogHead,
    *forged_runs: ServedRun,
    ready: Ready | None = None,
) -> None:
    async def act(others: OtherPeers) -> None:
        await require_matching_genesis(head, NEW, ready, OUR_HASH, others)

    play(folder, honest_run, act, *forged_runs)


def run_with(schema: SchemaHash = OUR_HASH, files: Manifest = OUR_FILES) -> LogHead:
    document = replace(HEAD.genesis, schema_hash=schema, data_manifest=BlobHash(files.digest))
    return replace(HEAD, genesis=document)


def ready_with(files: Manifest) -> Ready:
    return ready(
        data_manifest=files.digest,
        data_files=encode_manifest(files).decode(),
        roots=HEAD.genesis.param_roots,
    )


HASHES = f"schema mismatch: the run has {OTHER_HASH.hex()}, this software has {OUR_HASH.hex()}"


def test_the_first_field_that_differs_is_named_with_both_values(tmp_path: Path) -> None:
    with pytest.raises(ModelError) as caught:
        begin(tmp_path, serving(OTHER), run_with(OTHER_HASH))
    assert caught.value.cause == f"{HASHES}: config.qk_norm is True there, (none) here"
    assert "use the version of psyche-p2p that the run was begun with" in caught.value.cure


@pytest.mark.parametrize(
    "forged",
    [
        encode_schema({**OTHER, "config.qk_norm": "False"}),  # not what the run's hash names
        encode_schema(OTHER).replace(b"qk_norm", b"\x1b[2J"),
        b"\xff",
        b"",
    ],
    ids=["another", "control characters", "no text", "nothing"],
)
def test_schema_with_the_wrong_hash_is_ignored(tmp_path: Path, forged: bytes) -> None:
    with pytest.raises(ModelError, match=r"config\.qk_norm is True there"):
        begin(tmp_path, serving(OTHER), run_with(OTHER_HASH), serving(forged))
    with pytest.raises(ModelError) as caught:
        begin(tmp_path, serving(forged), run_with(OTHER_HASH), serving(forged))
    assert caught.value.cause == HASHES


def test_malformed_float_field_is_shown_verbatim(tmp_path: Path) -> None:
    strange = {**OURS, "config.rope_theta": "f64:never"}
    with pytest.raises(ModelError, match=r"config\.rope_theta is f64:never there, 10000.0 here"):
        begin(tmp_path, serving(strange), run_with(schema_hash(strange)))


def test_the_file_that_differs_is_named(tmp_path: Path) -> None:
    begin(tmp_path, serving(), run_with(), ready=ready_with(OUR_FILES))
    head, ours = run_with(files=OTHER_FILES), ready_with(OUR_FILES)
    with pytest.raises(DataError, match=r"is not the run's \([0-9a-f]{16}\): abc.py differs: 3 b"):
        begin(tmp_path, serving(files=OTHER_FILES), head, serving(), ready=ours)


def test_witness_compares_schema_but_not_data(tmp_path: Path) -> None:
    begin(tmp_path, serving(), run_with(files=OTHER_FILES), ready=None)
    with pytest.raises(ModelError, match=r"config\.qk_norm"):
        begin(tmp_path, serving(OTHER), run_with(OTHER_HASH), ready=None)


@pytest.mark.parametrize(
    ("honest_run", "claimed", "expected"),
    [
        (serving(), OUR_HASH, ""),
        (serving(files=OTHER_FILES), OUR_HASH, "abc.py differs: 3 bytes of hash "),
        (
            serving(OTHER),
            OTHER_HASH,
            f"its schema is {OTHER_HASH.hex()}, ours {OUR_HASH.hex()}; config.qk_norm is True",
        ),
        (serving(), OTHER_HASH, f"its schema is {OTHER_HASH.hex()}, ours {OUR_HASH.hex()}"),
    ],
    ids=["the same", "data", "schema", "schema not served"],
)
def test_explain_names_the_difference_between_founders(
    tmp_path: Path, honest_run: ServedRun, claimed: SchemaHash, expected: str
) -> None:
    result = play(tmp_path, honest_run, lambda others: others.explain(HONEST.peer, claimed))
    assert result is not None
    assert result.startswith(expected)
    assert bool(result) == bool(expected)
