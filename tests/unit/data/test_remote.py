"""Tokens over HTTP on real sockets: lazy download, verification, and mirror failover."""

import logging
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np
import pytest

from psyche_p2p.common.errors import DataError, PsycheError, Unavailable
from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.config import DataConfig, DataPartConfig, RunConfig, load_run_config
from psyche_p2p.config.schema import DataPlace
from psyche_p2p.data import http as web
from psyche_p2p.data.hosts import HostPolicy, host_of
from psyche_p2p.data.http import Mirrors
from psyche_p2p.data.load import Downloads, load_samples
from psyche_p2p.data.manifest import BLOCK_BYTES, Manifest, ManifestEntry, encode_manifest
from psyche_p2p.data.prepare.documents import find_sources
from psyche_p2p.data.prepare.encoders import ByteEncoder
from psyche_p2p.data.prepare.preparation import Preparation, prepare
from psyche_p2p.data.remote_tokens import RemoteTokens, open_remote_tokens
from tests.support.data.web_server import Behaviour, Request, WebServer
from tests.support.paths import ROOT

NANO = ROOT / "configs" / "nano.toml"
VOCAB = 256
LONG_TIMEOUT_S, SHORT_TIMEOUT_S = 30.0, 0.25
Serve = Callable[..., WebServer]


@pytest.fixture
def corpus(tmp_path: Path) -> Path:
    """Four files of three chunks each, the last one short."""
    text = np.random.default_rng(5).integers(32, 127, 5 * BLOCK_BYTES + 999, dtype=np.uint8)
    (tmp_path / "text.txt").write_bytes(text.tobytes())
    folder = tmp_path / "corpus"
    plan = Preparation(
        find_sources([tmp_path / "text.txt"]).sources, "text", ByteEncoder(), 3 * BLOCK_BYTES
    )
    prepare(plan, folder)
    return folder


@pytest.fixture
def serve(corpus: Path) -> Iterator[Serve]:
    servers: list[WebServer] = []

    def start(behaviour: Behaviour = Request.answer_honestly, folder: Path = corpus) -> WebServer:
        servers.append(WebServer(folder, behaviour))
        return servers[-1]

    yield start
    for server in servers:
        server.close()


def everything(corpus: Path) -> np.ndarray:
    files = sorted(corpus.glob("shard-*.bin"))
    return np.concatenate([np.fromfile(file, dtype="<u2") for file in files])


def pinned(corpus: Path) -> str:
    sources = find_sources([corpus.parent / "text.txt"]).sources
    return prepare(
        Preparation(sources, "text", ByteEncoder(), 3 * BLOCK_BYTES), corpus
    ).digest.hex()


def mirrors_of(
    *servers: WebServer, timeout_s: float = LONG_TIMEOUT_S
) -> tuple[Mirrors, list[float]]:
    pauses: list[float] = []
    policy = HostPolicy((), tuple(server.host for server in servers))
    return Mirrors([server.address for server in servers], policy, timeout_s, pauses.append), pauses


def opened(corpus: Path, cache: Path, mirrors: Mirrors) -> RemoteTokens:
    return open_remote_tokens(cache, mirrors, DataPlace(manifest=pinned(corpus)), VOCAB)[1]


def test_chunks_are_fetched_on_demand_and_only_once(
    corpus: Path, tmp_path: Path, serve: Serve
) -> None:
    server, whole = serve(), everything(corpus)
    mirrors, _ = mirrors_of(server)
    tokens = opened(corpus, tmp_path / "cache", mirrors)
    assert server.asked == ["manifest.txt"]
    per_block = BLOCK_BYTES // 2
    for _ in range(2):
        assert tokens[10:20].tolist() == whole[10:20].tolist()
    assert server.asked[1:] == ["shard-00000.bin.blocks", "shard-00000.bin"]
    crossing = slice(3 * per_block - 5, 3 * per_block + 5)
    assert tokens[crossing].tolist() == whole[crossing].tolist()
    assert sorted(server.asked[3:]) == [
        "shard-00000.bin",
        "shard-00001.bin",
        "shard-00001.bin.blocks",
    ]
    again = opened(corpus, tmp_path / "cache", mirrors)
    before = len(server.asked)
    assert again[crossing].tolist() == whole[crossing].tolist()
    assert len(server.asked) == before
    assert again[0 : len(again)].tolist() == whole.tolist()
    mirrors.close()


def test_damaged_cache_is_repaired_and_a_copy_needs_no_download(
    corpus: Path, tmp_path: Path, serve: Serve
) -> None:
    server, whole = serve(), everything(corpus)
    mirrors, _ = mirrors_of(server)
    cache = tmp_path / "cache"
    cache.mkdir()
    for path in corpus.iterdir():
        (cache / path.name).write_bytes(path.read_bytes())
    with (cache / "shard-00001.bin").open("r+b") as file:
        file.seek(BLOCK_BYTES + 7)
        file.write(b"\xff")
    (cache / "shard-00002.bin").write_bytes(b"half")
    (cache / "shard-00003.bin.blocks").write_bytes(b"junk")
    tokens = opened(corpus, cache, mirrors)
    assert tokens[0 : len(tokens)].tolist() == whole.tolist()
    assert sorted(set(server.asked)) == [
        "shard-00001.bin",
        "shard-00002.bin",
        "shard-00003.bin.blocks",
    ]
    assert server.asked.count("shard-00001.bin") == 1
    mirrors.close()


def truncate(request: Request) -> None:
    request.answer(request.part[:-1], length=len(request.part))


def truncate_without_length(request: Request) -> None:
    request.answer(request.part[:-1], length=None)


def declare_more(request: Request) -> None:
    request.answer(request.part, length=1 << 40)


def send_more(request: Request) -> None:
    request.answer(request.part + b"more", length=None)


def send_wrong_bytes(request: Request) -> None:
    request.answer(bytes(byte ^ 1 for byte in request.part))


def send_another_part(request: Request) -> None:
    first, stop = request.span or (0, 0)
    other = f"bytes {first + 1}-{stop}/{len(request.data)}"
    request.answer(request.part, Content_Range=other)


def send_of_another_file(request: Request) -> None:
    first, stop = request.span or (0, 0)
    request.answer(request.part, Content_Range=f"bytes {first}-{stop - 1}/123456")


def send_malformed_range(request: Request) -> None:
    request.answer(request.part, Content_Range="bytes everything")


def ignore_ranges(request: Request) -> None:
    request.answer(request.data, 200)


def compress(request: Request) -> None:
    request.answer(request.part, Content_Encoding="gzip")


def redirect_to_a_file(request: Request) -> None:
    request.answer(b"", 302, Location="file:///etc/passwd")


def redirect_for_ever(request: Request) -> None:
    request.answer(b"", 302, Location="/shard-00000.bin")


def forbid(request: Request) -> None:
    request.answer(b"", 403)


def be_overloaded(request: Request) -> None:
    request.answer(b"", 503)


def be_slow(request: Request) -> None:
    request.send_slowly(request.part)


ALL_FAULTS = [
    (truncate, "the response ended after 65535 of 65536 bytes"),
    (truncate_without_length, "the response ended after 65535 of 65536 bytes"),
    (declare_more, "it declares 1099511627776 bytes, at most 65536"),
    (send_more, "it sends more than the 65536 bytes"),
    (send_wrong_bytes, "the chunk's hash does not match"),
    (send_another_part, "it sends bytes 1 to 65536, expected 0 to 65535"),
    (send_of_another_file, "its file has 123456 bytes, the manifest says 196608"),
    (send_malformed_range, "it sends no valid Content-Range"),
    (ignore_ranges, "it declares 196608 bytes, at most 65536"),
    (compress, "it sends the file compressed"),
    (redirect_to_a_file, "it redirects to file:///etc/passwd"),
    (redirect_for_ever, "it redirects more than 4 times"),
    (forbid, "status 403"),
    (be_overloaded, "status 503"),
    (be_slow, "no complete response within 0.25 s"),
    (Request.hang_up, "Server disconnected without sending a response"),
]


TEMPORARY = (truncate, truncate_without_length, forbid, be_overloaded, be_slow, Request.hang_up)


def with_hashes(corpus: Path, cache: Path) -> Path:
    """Create a cache that has the manifest and the chunk hashes, but no tokens."""
    cache.mkdir()
    for path in [corpus / "manifest.txt", *corpus.glob("*.blocks")]:
        (cache / path.name).write_bytes(path.read_bytes())
    return cache


@pytest.mark.slow
@pytest.mark.parametrize(("fault", "reason"), ALL_FAULTS)
def test_bad_mirror_is_logged_and_the_next_is_tried(
    corpus: Path,
    tmp_path: Path,
    serve: Serve,
    fault: Behaviour,
    reason: str,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Lasting failures are logged as warnings, transient ones at debug level."""
    caplog.set_level(logging.DEBUG, "psyche_p2p")
    bad, good = serve(fault), serve()
    mirrors, pauses = mirrors_of(
        bad, good, timeout_s=SHORT_TIMEOUT_S if fault is be_slow else LONG_TIMEOUT_S
    )
    tokens = opened(corpus, with_hashes(corpus, tmp_path / "cache"), mirrors)
    assert tokens[0:9].tolist() == everything(corpus)[:9].tolist()
    assert bad.asked[0] == good.asked[0] == "shard-00000.bin"
    assert pauses == [] or fault is be_slow  # under load the good mirror may time out too
    assert reason in str([record.__dict__ for record in caplog.records])
    mirrors.close()


@pytest.mark.slow
@pytest.mark.parametrize(("fault", "reason"), ALL_FAULTS)
def test_error_lists_the_reasons_if_every_mirror_fails(
    corpus: Path, tmp_path: Path, serve: Serve, fault: Behaviour, reason: str
) -> None:
    bad = serve(fault)
    mirrors, pauses = mirrors_of(
        bad, timeout_s=SHORT_TIMEOUT_S if fault is be_slow else LONG_TIMEOUT_S
    )
    tokens = opened(corpus, with_hashes(corpus, tmp_path / "cache"), mirrors)
    with pytest.raises(PsycheError) as caught:
        tokens[0:9]
    message = str(caught.value)
    assert message.startswith(f"no mirror could serve shard-00000.bin at byte 0 ({bad.address}: ")
    assert reason in message
    assert "\n" not in message
    is_temporary = fault in TEMPORARY
    assert isinstance(caught.value, Unavailable if is_temporary else DataError)
    assert pauses == ([0.5, 1.0, 2.0, 4.0] if is_temporary else [])
    mirrors.close()


def test_mirror_that_recovers_is_used_after_a_pause(
    corpus: Path, tmp_path: Path, serve: Serve
) -> None:
    server = serve()
    pauses: list[float] = []

    def recover(seconds: float) -> None:
        pauses.append(seconds)
        if len(pauses) == 2:
            server.behaviour = Request.answer_honestly

    mirrors = Mirrors(
        [server.address], HostPolicy.trusting(server.address), LONG_TIMEOUT_S, recover
    )
    tokens = opened(corpus, tmp_path / "cache", mirrors)
    server.behaviour = be_overloaded
    assert tokens[0:9].tolist() == everything(corpus)[:9].tolist()
    assert pauses == [0.5, 1.0]
    mirrors.close()


def test_mirror_that_failed_once_is_tried_again_before_one_that_is_slow(
    corpus: Path, tmp_path: Path, serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    fast, slow = serve(), serve()
    mirrors, _ = mirrors_of(fast, slow)
    tokens = opened(corpus, with_hashes(corpus, tmp_path / "cache"), mirrors)
    per_block = BLOCK_BYTES // 2
    fast.behaviour = be_overloaded
    assert len(tokens[:2]) == 2
    mirrors._records[1].seconds = 60.0
    fast.behaviour = Request.answer_honestly
    monkeypatch.setattr(web, "_FAILURE_PENALTY_S", 0.0)
    assert len(tokens[per_block : per_block + 2]) == 2
    assert (len(fast.asked), len(slow.asked)) == (2, 1)
    mirrors.close()


def test_mirror_with_bad_data_is_not_asked_for_that_file_again(
    corpus: Path, tmp_path: Path, serve: Serve
) -> None:
    bad, good = serve(send_wrong_bytes), serve()
    mirrors, _ = mirrors_of(bad, good)
    tokens = opened(corpus, with_hashes(corpus, tmp_path / "cache"), mirrors)
    per_block = BLOCK_BYTES // 2
    for block in range(3):
        assert len(tokens[block * per_block : block * per_block + 2]) == 2
    assert bad.asked == ["shard-00000.bin"]
    assert good.asked == ["shard-00000.bin"] * 3
    mirrors.close()


def test_server_without_keep_alive_is_accepted(corpus: Path, tmp_path: Path, serve: Serve) -> None:
    def close(request: Request) -> None:
        request.answer(request.part, length=None)

    mirrors, pauses = mirrors_of(serve(close))
    tokens = opened(corpus, tmp_path / "cache", mirrors)
    assert tokens[0 : len(tokens)].tolist() == everything(corpus).tolist()
    assert pauses == []
    mirrors.close()


@pytest.mark.slow
def test_honest_redirection_is_followed(corpus: Path, tmp_path: Path, serve: Serve) -> None:
    good = serve()

    def elsewhere(request: Request) -> None:
        request.answer(b"", 307, Location=good.address + request.name)

    first = serve(elsewhere)
    mirrors = Mirrors([first.address], HostPolicy((), (first.host, good.host)))
    tokens = opened(corpus, tmp_path / "cache", mirrors)
    assert tokens[0 : len(tokens)].tolist() == everything(corpus).tolist()
    mirrors.close()


def test_another_corpus_is_refused_and_the_next_mirror_asked(
    corpus: Path, tmp_path: Path, serve: Serve
) -> None:
    other = tmp_path / "other"
    other.mkdir()
    (other / "manifest.txt").write_bytes(
        encode_manifest(Manifest("uint16-le", (ManifestEntry("a.bin", 2, bytes(32)),)))
    )
    bad = serve(folder=other)
    mirrors, _ = mirrors_of(bad, serve())
    assert len(opened(corpus, tmp_path / "cache", mirrors)) == len(everything(corpus))
    alone, _ = mirrors_of(bad)
    with pytest.raises(
        DataError, match=r"no mirror could serve manifest\.txt .* the data's manifest is"
    ):
        opened(corpus, tmp_path / "cache2", alone)
    mirrors.close()
    alone.close()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "size", "message"),
    [
        ("../a.bin", 2, "not a relative .bin path"),
        ("/etc/a.bin", 2, "not a relative .bin path"),
        ("a/../../b.bin", 2, "not a relative .bin path"),
        ("./a.bin", 2, "not a relative .bin path"),
        ("a//b.bin", 2, "not a relative .bin path"),
        ("a/" * 5000 + "b.bin", 2, "5001 files and directories for 2 bytes"),
        ("a.bin", 1 << 70, "more bytes than any disk holds"),
        ("manifest.txt", 2, "not a relative .bin path"),
        ("a.bin", 3, "a.bin has 3 bytes, not a multiple of 2"),
        ("a.bin", 0, "a.bin has 0 bytes"),
        ("a.bin A.bin", 2, "differ only in case"),
        ("\u00e9.bin e\u0301.bin", 2, "names a file twice"),
    ],
    ids=lambda value: str(value)[:20],
)
def test_hostile_manifest_is_refused_before_any_write(
    tmp_path: Path, serve: Serve, name: str, size: int, message: str
) -> None:
    other = tmp_path / "other"
    other.mkdir()
    manifest = Manifest("uint16-le", tuple(ManifestEntry(n, size, bytes(32)) for n in name.split()))
    (other / "manifest.txt").write_bytes(encode_manifest(manifest))
    mirrors, _ = mirrors_of(serve(folder=other))
    with pytest.raises(DataError, match=message):
        open_remote_tokens(
            tmp_path / "cache", mirrors, DataPlace(manifest=manifest.digest.hex()), VOCAB
        )
    assert not (tmp_path / "cache").exists()
    mirrors.close()


def test_token_beyond_the_vocabulary_is_named(corpus: Path, tmp_path: Path, serve: Serve) -> None:
    mirrors, _ = mirrors_of(serve())
    _, tokens = open_remote_tokens(
        tmp_path / "cache", mirrors, DataPlace(manifest=pinned(corpus)), 50
    )
    with pytest.raises(DataError, match=r"shard-00000.bin has token \d+ at position \d+, the"):
        tokens[0:9]
    mirrors.close()


def test_larger_existing_file_is_never_truncated(
    corpus: Path, tmp_path: Path, serve: Serve
) -> None:
    mirrors, _ = mirrors_of(serve())
    (tmp_path / "cache").mkdir()
    (tmp_path / "cache" / "shard-00000.bin").write_bytes(bytes(4 * BLOCK_BYTES))
    with pytest.raises(DataError, match="has 262144 bytes, the manifest says 196608; move or"):
        opened(corpus, tmp_path / "cache", mirrors)
    mirrors.close()


def test_directory_with_another_dataset_is_not_modified(
    corpus: Path, tmp_path: Path, serve: Serve
) -> None:
    """Both datasets have the same file names."""
    (tmp_path / "mine.txt").write_text("a text of my own " * 9000)
    own = tmp_path / "own"
    plan = Preparation(find_sources([tmp_path / "mine.txt"]).sources, "text", ByteEncoder())
    prepare(plan, own)
    before = {path.name: path.read_bytes() for path in own.iterdir()}
    with pytest.raises(DataError, match="contains a different dataset; move or delete it"):
        opened(corpus, own, mirrors_of(serve())[0])
    assert {path.name: path.read_bytes() for path in own.iterdir()} == before


def run_config(address: str, manifest: str) -> RunConfig:
    data = DataConfig(
        provider="http", mirrors=(address,), manifest=manifest, sequence_length=64, shuffle_seed=4
    )
    return load_run_config(NANO).model_copy(update={"data": data})


def test_samples_over_http_are_those_of_the_files(
    corpus: Path, tmp_path: Path, serve: Serve
) -> None:
    config = run_config(serve().address, pinned(corpus))
    remote = load_samples(config, downloads=Downloads(None, (host_of(config.data.mirrors[0]),)))
    local_data = config.data.model_copy(
        update={"provider": "tokens", "files": ("shard-*.bin",), "mirrors": ()}
    )
    local = load_samples(config.model_copy(update={"data": local_data}), corpus)
    assert remote.manifest == local.manifest
    assert remote.heldout_count == local.heldout_count
    for start in (0, 7, 5000):
        batch = BatchInterval(start, start + 9)
        assert remote.train_samples(batch).tolist() == local.train_samples(batch).tolist()
    assert remote.heldout_samples(0, 5).tolist() == local.heldout_samples(0, 5).tolist()


@pytest.mark.slow
@pytest.mark.parametrize("is_mixture", [False, True])
@pytest.mark.parametrize("own_bytes", [b"mine" * 100, bytes(3 * BLOCK_BYTES)], ids=len)
def test_downloads_never_touch_the_data_directory(
    corpus: Path, tmp_path: Path, serve: Serve, own_bytes: bytes, *, is_mixture: bool
) -> None:
    server, own = serve(), tmp_path / "own"
    files = [own / "shard-00000.bin", own / "web" / "shard-00000.bin"]
    files[1].parent.mkdir(parents=True)
    for path in files:
        path.write_bytes(own_bytes)
    config = run_config(server.address, pinned(corpus))
    if is_mixture:
        part = DataPartConfig(name="web", weight=1, provider="http", mirrors=(server.address,))
        data = DataConfig(provider="mixture", parts=(part,), sequence_length=64)
        config = config.model_copy(update={"data": data})
    samples = load_samples(config, own, downloads=Downloads(tmp_path / "run", (server.host,)))
    samples.train_samples(BatchInterval(0, 200))
    after = {path: path.read_bytes() for path in own.rglob("*") if path.is_file()}
    assert after == dict.fromkeys(files, own_bytes)
    (fetched,) = (tmp_path / "run").rglob("shard-00000.bin")
    assert fetched.read_bytes() == (corpus / "shard-00000.bin").read_bytes()


def test_download_larger_than_declared_is_refused_before_any_write(
    corpus: Path, tmp_path: Path, serve: Serve
) -> None:
    place = DataPlace(manifest=pinned(corpus), size_bytes=1000)
    with pytest.raises(DataError, match=r"lists \d+ bytes, the run declares 1000"):
        open_remote_tokens(tmp_path / "run", mirrors_of(serve())[0], place, VOCAB)
    assert not (tmp_path / "run").exists()


def test_download_does_not_write_through_a_link(corpus: Path, tmp_path: Path, serve: Serve) -> None:
    own = tmp_path / "own.bin"
    own.write_bytes(b"mine")
    (tmp_path / "run").mkdir()
    (tmp_path / "run" / "shard-00001.bin").symlink_to(own)
    with pytest.raises(DataError, match="is behind a symbolic link"):
        opened(corpus, tmp_path / "run", mirrors_of(serve())[0])
    assert own.read_bytes() == b"mine"


def test_private_mirror_of_a_run_is_not_contacted(corpus: Path, serve: Serve) -> None:
    server = serve()
    with pytest.raises(DataError, match=f"not a public address: .* --allow-host {server.host}"):
        load_samples(run_config(server.address, pinned(corpus)))
    assert server.asked == []


def test_data_from_peers_is_downloaded_in_full_in_the_background(
    corpus: Path, tmp_path: Path, serve: Serve
) -> None:
    """The peers that serve the data can then leave the run."""
    address = serve().address
    data = run_config(address, pinned(corpus)).data
    own = data.model_copy(update={"provider": "tokens", "files": ("shard-*.bin",), "mirrors": ()})
    config = load_run_config(NANO).model_copy(update={"data": own})
    load_samples(config, downloads=Downloads(tmp_path, peers=(address,)))
    for thread in threading.enumerate():
        if thread.name == "rest of the data":
            thread.join(LONG_TIMEOUT_S)
    for path in corpus.glob("shard-*.bin"):
        assert (tmp_path / path.name).read_bytes() == path.read_bytes()
