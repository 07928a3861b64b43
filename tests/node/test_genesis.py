"""How a run begins: with what, founded together out of what comes in any order, or refused."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from psyche_p2p.clock import SystemClock
from psyche_p2p.config import RunConfig, run_id
from psyche_p2p.consensus import IdentitySigner, SignatureChecker, find_unfounded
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
from psyche_p2p.node.sync.genesis import (
    Beginnings,
    Founder,
    OtherPeers,
    find_beginnings,
    require_checkpoint,
    require_same_beginning,
)
from psyche_p2p.train.ipc.messages import Ready
from psyche_p2p.wire import Envelope, Vote, VoteStep
from tests.coordinator.invited import make_code
from tests.coordinator.recorded import Recorded
from tests.coordinator.world import identity, make_config, make_join, param_roots
from tests.net.builders import joiner_client, make_person, serve_joiners, serve_members
from tests.node.doors import Doors, served_run

FIRST = tuple(root.hex() for root in param_roots(7))
NEW = make_config()
GOES_ON = make_config(resume={"param_root": FIRST[-1], "round": 7})
OURS = model_schema(NEW.model)
OUR_HASH = schema_hash(OURS)


def ready(**changes: Any) -> Ready:
    values: dict[str, Any] = {
        "device": "cpu",
        "precision": "float32",
        "parameters": 1,
        "schema_hash": OUR_HASH.hex(),
        "data_manifest": "dd" * 32,
        "roots": FIRST[:1],
        "memory_bytes": 1,
        "seconds": 1.0,
        "first_roots": (),
    }
    return Ready(**values | changes)


# What a peer would begin a run with


def test_a_new_run_begins_with_what_its_seed_draws() -> None:
    found = asyncio.run(find_beginnings(NEW, ready(), OUR_HASH))
    assert found is not None
    assert found.param_roots == initial_roots(NEW.model, NEW.run.seed)
    assert asyncio.run(find_beginnings(NEW, None, OUR_HASH)) is None  # a witness


def test_a_run_that_goes_on_begins_with_the_checkpoint_and_is_founded_by_who_has_it_whole() -> None:
    found = asyncio.run(find_beginnings(GOES_ON, ready(first_roots=FIRST), OUR_HASH))
    assert found is not None
    assert found.param_roots == param_roots(7)
    for less in ((), FIRST[:2]):
        assert asyncio.run(find_beginnings(GOES_ON, ready(first_roots=less), OUR_HASH)) is None


def test_who_lacks_the_checkpoint_begins_with_it_too_if_the_run_names_all_roots() -> None:
    named = make_config(resume={"param_root": FIRST[-1], "tier_roots": FIRST[:-1]})
    found = [
        asyncio.run(find_beginnings(named, ready(first_roots=roots), OUR_HASH))
        for roots in (FIRST, ())
    ]
    assert found[0] is not None
    assert found == [found[0], replace(found[0], is_held=False)]


def test_another_checkpoint_is_refused_with_both_roots() -> None:
    require_checkpoint(GOES_ON, ready(first_roots=FIRST))
    require_checkpoint(GOES_ON, ready())
    other = tuple(root.hex() for root in param_roots(8))
    with pytest.raises(ModelError, match=f"root is {other[-1]}, run test begins with {FIRST[-1]}"):
        require_checkpoint(GOES_ON, ready(first_roots=other))


def test_a_checkpoint_for_a_new_run_is_refused() -> None:
    require_checkpoint(NEW, ready())
    with pytest.raises(ConfigError, match="seed draws, not with a checkpoint; make a run that"):
        require_checkpoint(NEW, ready(first_roots=FIRST))


# Founding it together

TWO = make_config(members={"init_min_members": 2, "waiting_for_members_extra_s": 0.001})
OTHER_SCHEMA = SchemaHash(b"o" * 32)
PATIENCE_S = 60.0


class Stage:
    """One founder, whose words go where a test says, and the others as it hears of them."""

    def __init__(
        self,
        number: int,
        folder: Path,
        schema: SchemaHash = OUR_HASH,
        config: RunConfig = TWO,
        *,
        has_parameters: bool = True,
    ) -> None:
        self.tell: Callable[[Envelope], None] = lambda _: None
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
        self.founder = Founder(config, signer, join, self._on_told, wal, self, SystemClock())
        self.hear = self.founder.on_envelope

    def _on_told(self, said: Envelope | JoinRefused) -> None:
        if isinstance(said, JoinRefused):
            self.refused.append(said)
        else:
            self.tell(said)

    async def run(self) -> LogHead:
        return await self.founder.run(self._find_ours)

    async def find_beginning(self) -> None:
        """Nobody has begun the run; somebody may keep us waiting for that answer."""
        await self.answers.wait()

    async def explain(self, peer: PeerId, schema: SchemaHash) -> str:
        """What a comparison with that peer would come to."""
        return f"{peer} begins with {schema.hex()[:8]}"

    async def _find_ours(self) -> Beginnings:
        roots = param_roots(0, self._config.model.max_tier + 1)
        data = BlobHash(bytes(32))
        return Beginnings(run_id(self._config), self._schema, roots, data, self._has_parameters)


async def found_while_somebody_keeps_them_waiting(folder: Path) -> list[LogHead]:
    """Nobody has an answer from when it says to be ready until it has signed."""
    founders = [Stage(number, folder) for number in (1, 2)]
    signed = set[PeerId]()

    def tell(speaker: Stage, other: Stage, envelope: Envelope) -> None:
        if isinstance(envelope.message, Vote):
            signed.add(speaker.peer)
            speaker.answers.set()
        elif speaker.peer not in signed:
            speaker.answers.clear()
        other.hear(envelope)

    for one, other in (founders, founders[::-1]):
        one.tell = partial(tell, one, other)
    runs = asyncio.gather(*(one.run() for one in founders))
    return list(await asyncio.wait_for(runs, PATIENCE_S))


def test_a_peer_that_never_answers_holds_no_founder_up(tmp_path: Path) -> None:
    heads = asyncio.run(found_while_somebody_keeps_them_waiting(tmp_path))
    assert heads[0].genesis == heads[1].genesis


async def found_with_parameters_of(folder: Path, *have: bool, patience_s: float) -> list[LogHead]:
    one, other = (
        Stage(number, folder, has_parameters=has) for number, has in enumerate(have, start=1)
    )
    one.tell, other.tell = other.hear, one.hear
    return list(await asyncio.wait_for(asyncio.gather(one.run(), other.run()), patience_s))


def test_who_lacks_the_parameters_founds_a_run_only_with_who_has_them(tmp_path: Path) -> None:
    """Or nobody could begin it."""
    heads = asyncio.run(found_with_parameters_of(tmp_path, True, False, patience_s=PATIENCE_S))
    assert len(heads[0].genesis.founders) == 2
    (tmp_path / "none").mkdir()
    with pytest.raises(asyncio.TimeoutError):
        asyncio.run(found_with_parameters_of(tmp_path / "none", False, False, patience_s=2.0))


async def found_with_a_vote_that_comes_first(folder: Path) -> list[LogHead]:
    early, late = Stage(1, folder), Stage(2, folder)
    held: list[Envelope] = []

    def to_late(envelope: Envelope) -> None:
        """The first one's vote overtakes its join."""
        if isinstance(envelope.message, Vote):
            late.hear(envelope)
            for waiting in held:
                late.hear(waiting)
        else:
            held.append(envelope)

    early.tell, late.tell = to_late, early.hear
    runs = asyncio.gather(early.run(), late.run())
    return list(await asyncio.wait_for(runs, PATIENCE_S))


def test_a_vote_of_one_who_was_not_seen_ready_yet_counts_once_it_is(tmp_path: Path) -> None:
    heads = asyncio.run(found_with_a_vote_that_comes_first(tmp_path))
    assert heads[0].genesis == heads[1].genesis
    assert [head.founding.view for head in heads if head.founding] == [0, 0], "not a second attempt"


class Warned(logging.Handler):
    """Waits until so many different warnings have been given."""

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
    one, other = Stage(1, folder), Stage(2, folder, OTHER_SCHEMA)
    one.tell, other.tell = other.hear, one.hear
    warned = Warned(2)
    logger = logging.getLogger(genesis.__name__)
    logger.addHandler(warned)
    works = [asyncio.create_task(stage.run()) for stage in (one, other)]
    try:
        await asyncio.wait_for(warned.enough.wait(), PATIENCE_S)
    finally:
        logger.removeHandler(warned)
        for work in works:
            work.cancel()
        ended = await asyncio.gather(*works, return_exceptions=True)
    assert all(isinstance(end, asyncio.CancelledError) for end in ended), "nothing is founded"
    return warned.warnings, [one.peer, other.peer]


def test_founders_who_differ_found_nothing_and_each_is_told_why(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(genesis, "_REPORT_S", 0.1)
    warnings, (one, other) = asyncio.run(warnings_of_two_who_differ(tmp_path))
    said = "another has signed another beginning of this run than we"
    assert warnings == {
        short_id(one): f"{said}: {one} begins with {OUR_HASH.hex()[:8]}",
        short_id(other): f"{said}: {other} begins with 6f6f6f6f",
    }


# Somebody among them, or a stranger, who does not mean to found anything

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


class Disturber:
    """Hears what the founders say, and answers what a test has it answer."""

    def __init__(self, config: RunConfig, founders: list[Stage]) -> None:
        self._signer = IdentitySigner(STRANGER, run_id(config))
        self._founders = founders
        self.join = replace(make_join(nonce=SystemClock().time_ms()), schema_hash=OUR_HASH)

    def say(self, message: Any) -> None:
        for one in self._founders:
            one.hear(self._signer.seal(message))

    def on_silence(self, _heard: Envelope | None) -> None:
        """Say to be ready, and sign nothing."""
        self.say(self.join)

    def on_signing(self, heard: Envelope) -> None:
        """Sign whatever anybody signs."""
        self.say(heard.message if isinstance(heard.message, Vote) else self.join)

    def on_hurry(self, heard: Envelope) -> None:
        """Sign in the last attempt that there is."""
        self.on_silence(heard)
        self.say(Vote(Height(0), View(2**63 - 1), VoteStep.PRECOMMIT, BlockHash(b"x" * 32)))

    def on_lure(self, heard: Envelope) -> None:
        """Be one attempt further than whoever signed last, so that no two founders meet in one."""
        self.say(self.join)
        if isinstance(heard.message, Vote):
            later = View(heard.message.view + 1)
            self.say(Vote(Height(0), later, VoteStep.PRECOMMIT, BlockHash(b"x" * 32)))

    def on_restlessness(self, _heard: Envelope) -> None:
        """Be ready in another way each time, so that no two see the same."""
        self.join = replace(self.join, nonce=self.join.nonce + 1)
        self.say(self.join)

    def on_future(self, _heard: Envelope) -> None:
        """Be ready in a thousand years: no block could be decided before."""
        self.say(replace(self.join, nonce=SystemClock().time_ms() + 1000 * 365 * 86_400_000))


def test_a_founder_tells_once_whose_join_is_refused_and_why(tmp_path: Path) -> None:
    founder = Stage(1, tmp_path, config=CLOSED)
    for _ in range(2):
        Disturber(CLOSED, [founder]).on_silence(None)
    reason = f"{short_id(STRANGER.peer_id)} is not invited to this run"
    assert founder.refused == [JoinRefused(STRANGER.peer_id, reason)]


async def found_in_spite_of(how: str, config: RunConfig, folder: Path) -> list[LogHead]:
    founders = [Stage(number, folder, config=config) for number in (1, 2, 3)]
    disturb = getattr(Disturber(config, founders), f"on_{how}")

    def tell(speaker: Stage, envelope: Envelope) -> None:
        for one in founders:
            if one is not speaker:
                one.hear(envelope)
        disturb(envelope)

    for one in founders:
        one.tell = partial(tell, one)
    runs = asyncio.gather(*(one.run() for one in founders))
    return list(await asyncio.wait_for(runs, PATIENCE_S))


@pytest.mark.parametrize(
    ("how", "config", "count"),
    [
        ("silence", CLOSED, 3),
        ("signing", CLOSED, 3),
        ("hurry", CLOSED, 3),
        ("silence", OPEN, 3),
        ("signing", OPEN, 4),  # who may take part and does is welcome
        ("hurry", OPEN, 3),
        ("lure", OPEN, 3),
        ("restlessness", OPEN, 3),
        ("future", OPEN, 3),
    ],
)
def test_nobody_holds_up_ends_or_spoils_the_founding(
    how: str, config: RunConfig, count: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(genesis, "_ATTEMPT_MS", 1000)
    heads = asyncio.run(found_in_spite_of(how, config, tmp_path))
    assert len({encode_log_head(head) for head in heads}) == 1
    state = begin_log(heads[0])
    assert len(state.members) == count
    assert state.time_ms <= SystemClock().time_ms()


async def founded_among_a_crowd(folder: Path, monkeypatch: pytest.MonkeyPatch) -> Founder:
    """Somebody else is ready each time that a founder looks."""
    monkeypatch.setattr(genesis, "MAX_READY", 60)
    one = Stage(1, folder)
    one.founder._beginnings = await one._find_ours()
    one.founder._say_join()
    monkeypatch.setattr(genesis, "_LONGEST_WAIT", 0)
    for number in range(2, 100):
        signer = IdentitySigner(identity(number), run_id(TWO))
        join = replace(make_join(nonce=SystemClock().time_ms()), schema_hash=OUR_HASH)
        one.hear(signer.seal(join))
        assert one.founder._try_to_found() is None
    return one.founder


def test_a_crowd_that_is_ready_takes_a_founder_little_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    founder = asyncio.run(founded_among_a_crowd(tmp_path, monkeypatch))
    assert len(founder._ready) == 60
    assert len(founder._documents) == 32
    assert founder._founding.get_documents() <= founder._documents.keys()


async def found_with_an_owner(folder: Path, crowd: int) -> LogHead:
    """Two founders, the first of whom has the owner's key, and a crowd that signs another thing."""
    founders = [Stage(number, folder, config=OWNED) for number in (1, 2)]
    strangers = [IdentitySigner(identity(20 + number), run_id(OWNED)) for number in range(crowd)]
    join = replace(make_join(nonce=SystemClock().time_ms()), schema_hash=OUR_HASH)
    owner = IdentitySigner(OWNER, run_id(OWNED))

    def tell(speaker: Stage, envelope: Envelope) -> None:
        said = [envelope]
        if isinstance(envelope.message, Vote):
            other = replace(envelope.message, block_hash=BlockHash(b"x" * 32))
            said += [one.seal(other) for one in strangers]
            said += [owner.seal(envelope.message)] if speaker is founders[0] else []
        else:
            said += [one.seal(join) for one in strangers]
        for one in founders:
            for each in said:
                if each.sender != one.peer:
                    one.hear(each)

    for one in founders:
        one.tell = partial(tell, one)
    heads = await asyncio.wait_for(asyncio.gather(*(one.run() for one in founders)), PATIENCE_S)
    assert len({encode_log_head(head) for head in heads}) == 1
    return heads[0]


@pytest.mark.parametrize("crowd", [0, 3])
def test_what_the_owner_signs_is_founded_whatever_a_crowd_signs(
    crowd: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(genesis, "_ATTEMPT_MS", 1000)
    head = asyncio.run(found_with_an_owner(tmp_path, crowd))
    assert len(begin_log(head).members) == 2
    assert find_unfounded(head, SignatureChecker(run_id(OWNED))) is None
    assert head.founding is not None
    signed = [one for one in head.founding.signatures if one.voter != OWNER.peer_id]
    alone = replace(head, founding=replace(head.founding, signatures=tuple(signed)))
    fault = f"the run's owner, {OWNER.peer_id}, has not signed the genesis"
    assert find_unfounded(alone, SignatureChecker(run_id(OWNED))) == fault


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
        owner.hear(signer.seal(replace(join, ticket=code.ticket(key) if number < 5 else None)))

    def sign_along(envelope: Envelope) -> None:
        for signer in signers if isinstance(envelope.message, Vote) else ():
            asyncio.get_running_loop().call_soon(owner.hear, signer.seal(envelope.message))

    owner.tell = sign_along
    founders = {founder.peer for founder in (await owner.run()).genesis.founders}
    assert founders == {owner.peer, min(key.peer_id for key in keys[:5])}


async def found_by_the_owner_itself(config: RunConfig, folder: Path) -> list[LogHead]:
    owner, other = Stage(1, folder, config=config), Stage(2, folder, config=config)
    owner.tell, other.tell = other.hear, owner.hear
    runs = asyncio.gather(owner.run(), other.run())
    return list(await asyncio.wait_for(runs, PATIENCE_S))


def test_an_owner_that_trains_signs_once_as_founder_and_owner(tmp_path: Path) -> None:
    members = {"init_min_members": 2, "waiting_for_members_extra_s": 0.001}
    allowlist = {"allowlist": [identity(2).peer_id]}
    config = make_config(run={"owner": identity(1).peer_id}, members=members | allowlist)
    heads = asyncio.run(found_by_the_owner_itself(config, tmp_path))
    for head in heads:
        assert find_unfounded(head, SignatureChecker(run_id(config))) is None
        assert head.founding is not None
        assert len(head.founding.signatures) == 2


# Two peers that would begin a run with unlike things: each is told in what, on real sockets

OTHER = {**OURS, "config.qk_norm": "True", "tensor.embed_tokens.weight": "float32[1, 1]"}
OTHER = dict(sorted(OTHER.items()))
OTHER_HASH = schema_hash(OTHER)
OUR_FILES = make_manifest("bytes", [("abc.py", b"def"), ("zlib.py", b"")])
OTHER_FILES = make_manifest("bytes", [("abc.py", b"fed"), ("zlib.py", b"")])
HEAD = Recorded(NEW).head
HERS, LIARS = make_person("she"), make_person("liar")


def tells(schema: Schema | bytes = OURS, files: Manifest = OUR_FILES) -> ServedRun:
    """A run with this model and these data; a schema of bytes is told as it is."""
    told = served_run(NEW)
    told.manifest = encode_manifest(files)
    if isinstance(schema, bytes):
        setattr(told, "schema", lambda: schema)  # noqa: B010 - mypy knows no better way
    else:
        told.model_schema = schema
    return told


def play(
    folder: Path,
    hers: ServedRun,
    act: Callable[[OtherPeers], Awaitable[str | None]],
    *liars: ServedRun,
) -> str | None:
    """What we find out where she and, before her, liars answer."""

    async def run() -> str | None:
        async with (
            serve_members(HERS, folder / "hers", []) as host,
            serve_members(LIARS, folder / "liars", []) as liar,
            serve_joiners(host, [], described=hers) as joiners,
            serve_joiners(liar, [], described=liars[0] if liars else None) as lies,
            joiner_client() as client,
        ):
            doors = [liar.contact(lies.ports[0]), host.contact(joiners.ports[0])]
            return await act(OtherPeers(tells(), client, Doors(doors)))

    return asyncio.run(run())


def begin(
    folder: Path, hers: ServedRun, head: LogHead, *liars: ServedRun, ready: Ready | None = None
) -> None:
    async def act(others: OtherPeers) -> None:
        await require_same_beginning(head, NEW, ready, OUR_HASH, others)

    play(folder, hers, act, *liars)


def run_with(schema: SchemaHash = OUR_HASH, files: Manifest = OUR_FILES) -> LogHead:
    document = replace(HEAD.genesis, schema_hash=schema, data_manifest=BlobHash(files.digest))
    return replace(HEAD, genesis=document)


def ready_with(files: Manifest) -> Ready:
    return ready(
        data_manifest=files.digest.hex(),
        data_files=encode_manifest(files).decode(),
        roots=tuple(root.hex() for root in HEAD.genesis.param_roots),
    )


HASHES = f"schema mismatch: the run has {OTHER_HASH.hex()}, this software has {OUR_HASH.hex()}"


def test_the_first_field_that_differs_is_named_with_both_values(tmp_path: Path) -> None:
    with pytest.raises(ModelError) as caught:
        begin(tmp_path, tells(OTHER), run_with(OTHER_HASH))
    assert caught.value.cause == f"{HASHES}: config.qk_norm is True there, (none) here"
    assert "use the version of psyche-p2p that the run was begun with" in caught.value.cure


@pytest.mark.parametrize(
    "lie",
    [
        encode_schema({**OTHER, "config.qk_norm": "False"}),  # not what the run's hash names
        encode_schema(OTHER).replace(b"qk_norm", b"\x1b[2J"),
        b"\xff",
        b"",
    ],
    ids=["another", "control characters", "no text", "nothing"],
)
def test_a_schema_that_is_not_the_runs_is_not_believed(tmp_path: Path, lie: bytes) -> None:
    with pytest.raises(ModelError, match=r"config\.qk_norm is True there"):
        begin(tmp_path, tells(OTHER), run_with(OTHER_HASH), tells(lie))
    with pytest.raises(ModelError) as caught:
        begin(tmp_path, tells(lie), run_with(OTHER_HASH), tells(lie))
    assert caught.value.cause == HASHES


def test_what_only_looks_like_a_number_is_shown_as_it_is(tmp_path: Path) -> None:
    strange = {**OURS, "config.rope_theta": "f64:never"}
    with pytest.raises(ModelError, match=r"config\.rope_theta is f64:never there, 10000.0 here"):
        begin(tmp_path, tells(strange), run_with(schema_hash(strange)))


def test_the_file_that_differs_is_named(tmp_path: Path) -> None:
    begin(tmp_path, tells(), run_with(), ready=ready_with(OUR_FILES))
    head, ours = run_with(files=OTHER_FILES), ready_with(OUR_FILES)
    with pytest.raises(DataError, match=r"is not the run's \([0-9a-f]{16}\): abc.py differs: 3 b"):
        begin(tmp_path, tells(files=OTHER_FILES), head, tells(), ready=ours)


def test_a_witness_has_software_and_no_data(tmp_path: Path) -> None:
    begin(tmp_path, tells(), run_with(files=OTHER_FILES), ready=None)
    with pytest.raises(ModelError, match=r"config\.qk_norm"):
        begin(tmp_path, tells(OTHER), run_with(OTHER_HASH), ready=None)


@pytest.mark.parametrize(
    ("hers", "said", "expected"),
    [
        (tells(), OUR_HASH, ""),
        (tells(files=OTHER_FILES), OUR_HASH, "abc.py differs: 3 bytes of hash "),
        (
            tells(OTHER),
            OTHER_HASH,
            f"its schema is {OTHER_HASH.hex()}, ours {OUR_HASH.hex()}; config.qk_norm is True",
        ),
        (tells(), OTHER_HASH, f"its schema is {OTHER_HASH.hex()}, ours {OUR_HASH.hex()}"),
    ],
    ids=["the same", "data", "schema", "a schema that she does not show"],
)
def test_founders_who_differ_are_told_in_what(
    tmp_path: Path, hers: ServedRun, said: SchemaHash, expected: str
) -> None:
    found = play(tmp_path, hers, lambda others: others.explain(HERS.peer, said))
    assert found is not None
    assert found.startswith(expected)
    assert bool(found) == bool(expected)
