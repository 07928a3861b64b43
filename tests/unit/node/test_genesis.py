"""Genesis: its inputs, and errors on a mismatch."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from psyche_p2p.common.errors import ConfigError, DataError, ModelError
from psyche_p2p.common.ids import BlobHash, SchemaHash
from psyche_p2p.coordinator import genesis_state
from psyche_p2p.coordinator.log_format import LogHead
from psyche_p2p.data.manifest import Manifest, encode_manifest, make_manifest
from psyche_p2p.model.spec.init import initial_roots
from psyche_p2p.model.spec.schema import Schema, encode_schema, model_schema, schema_hash
from psyche_p2p.node.blocks.genesis import (
    OtherPeers,
    make_genesis,
    require_matching_genesis,
)
from psyche_p2p.node.endpoints.bulk_endpoint import ServedRun
from psyche_p2p.node.jobs.local_model import require_checkpoint
from psyche_p2p.training.ipc.messages import Ready
from tests.support.coordinator.recorded import Recorded
from tests.support.coordinator.world import identity, make_join, make_listed_config, param_roots
from tests.support.net.builders import joiner_client, make_person, serve_joiners, serve_members
from tests.support.node.fixed_directory import FixedDirectory, served_run

FIRST = param_roots(7)
NEW = make_listed_config()
RESUMED = make_listed_config(resume={"param_root": FIRST[-1].hex(), "round": 7})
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


async def test_new_run_starts_from_seeded_weights_with_its_founder_alone() -> None:
    made = await make_genesis(NEW, ready(), identity(1), make_join())
    assert made.param_roots == initial_roots(NEW)
    assert [voter.peer for voter in genesis_state(NEW, made).voters] == [NEW.run.founder]


async def test_resumed_run_needs_a_founder_with_the_whole_checkpoint() -> None:
    made = await make_genesis(RESUMED, ready(first_roots=FIRST), identity(1), make_join())
    assert made.param_roots == param_roots(7)
    with pytest.raises(ModelError, match="founder needs the full model"):
        await make_genesis(RESUMED, ready(first_roots=FIRST[:2]), identity(1), make_join())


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
    assert "use the version of psyche-p2p that the run was started with" in caught.value.remedy


@pytest.mark.slow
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
