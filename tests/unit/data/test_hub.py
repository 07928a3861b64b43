"""The preset's token files, on a local server with the Hub's layout, redirects and rate limits."""

import hashlib
import json
import math
import socket
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from lab.trainer.audited_run import AuditedRun

from psyche_p2p.api.doctor import examine_data
from psyche_p2p.common.errors import ConfigError, DataError, Unavailable
from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.config import RunConfig, load_run_config
from psyche_p2p.config.load import with_changes
from psyche_p2p.coordinator import rules_of
from psyche_p2p.data.hosts import HUB, find_hub
from psyche_p2p.data.http import Mirrors, MirrorsUnavailable
from psyche_p2p.data.hub import count_kept_files
from psyche_p2p.data.load import Downloads, load_samples, pin_data, pin_hub_files
from psyche_p2p.data.outages import OutageWaiter, PatientSamples
from psyche_p2p.data.samples import SampleSource
from psyche_p2p.node.options import PeerOptions
from psyche_p2p.node.permission.consent import describe_footprint
from psyche_p2p.node.permission.footprint import compute_footprint
from psyche_p2p.runs.budget import describe_repeats
from psyche_p2p.training.ipc.messages import Rebuild
from tests.support.data.fineweb_hub import (
    COMMIT,
    VALIDATION,
    FineWebHub,
    name_file,
    pin_like_fineweb,
    write_tokens,
)
from tests.support.data.web_server import Request

FILES = 9
ROWS = 10  # in each file
FIRST = name_file(1)
_NO_WARMUP = {"schedule.warmup_tokens": 0}
_TINY_MODEL = {
    "model.hidden_size": 8,
    "model.intermediate_size": 32,
    "model.num_layers": 1,
    "model.num_attention_heads": 1,
    "model.num_key_value_heads": 1,
    "model.max_tier": 0,
}


@pytest.fixture
def pauses(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    taken: list[float] = []
    monkeypatch.setattr("psyche_p2p.data.load.Mirrors", partial(Mirrors, pause=taken.append))
    return taken


@pytest.fixture
def hub(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, pauses: list[float]
) -> Iterator[FineWebHub]:
    """Token i of file n is 1000 n + i. Time passes only while the client pauses."""
    with closing(FineWebHub(tmp_path / "hub")) as served:
        served.now_s = lambda: sum(pauses)
        write_files(served, FILES)
        monkeypatch.setenv("HF_ENDPOINT", served.site.address)
        yield served


def size_rounds(samples: int, growth: int = 1) -> dict[str, Any]:
    return {
        "optimizer.local_steps": 1,
        "rounds.global_batch_size": samples,
        "rounds.max_batch_growth": growth,
    }


def write_files(hub: FineWebHub, count: int) -> None:
    for number in range(count + 1):
        write_tokens(hub.folder / name_file(number), 1000 * number + np.arange(8 * ROWS + 3))


def pin(changes: dict[str, Any] | None = None) -> RunConfig:
    preset = load_run_config(Path("fineweb-124m"))
    config = with_changes(preset, {"data.sequence_length": 8, **size_rounds(1), **(changes or {})})
    config = pin_hub_files(config, Downloads())
    return pin_data(config, load_samples(config))


def load(hub: FineWebHub, config: RunConfig) -> SampleSource:
    return load_samples(config, downloads=Downloads(hub.folder.with_name("own"), (hub.cdn.host,)))


def read(samples: SampleSource, start: int = 0, end: int = ROWS) -> list[int]:
    """Return the first token of each sample."""
    rows = samples.train_samples(BatchInterval(start, end))
    assert (np.diff(rows) == 1).all()
    return [int(row[0]) for row in rows]


def prefetch(samples: SampleSource, start: int, end: int) -> None:
    samples.prefetch(BatchInterval(start, end))
    for thread in threading.enumerate():
        if thread.name == "prefetch":
            thread.join()


def list_stored(hub: FineWebHub) -> set[str]:
    return {path.name for path in hub.folder.with_name("own").iterdir()}


def test_pinning_records_the_commit_and_the_hashes_and_downloads_nothing(hub: FineWebHub) -> None:
    pinned = pin().data.hub
    data = (hub.folder / FIRST).read_bytes()
    assert pinned.revision == COMMIT
    assert pinned.files[0] == f"{FIRST} {len(data)} {hashlib.sha256(data).hexdigest()}"
    assert len(pinned.files) == FILES + 1
    assert hub.downloads == []


def test_each_pass_has_every_training_sample_once_shuffled_within_windows(hub: FineWebHub) -> None:
    samples = load(hub, pin({"data.hub.train": "*.bin"}))
    first = read(samples, 0, FILES * ROWS)
    second = read(samples, FILES * ROWS, 2 * FILES * ROWS)
    expected = [1000 * number + 8 * row for number in range(1, FILES + 1) for row in range(ROWS)]
    assert sorted(first) == sorted(second) == expected
    assert first != second
    assert {token // 1000 for token in first[ROWS : 2 * ROWS]} == {2, 3, 4}
    # The order is part of the protocol.
    assert first[8:10] + first[12:14] == [1000, 1032, 2072, 2040]
    assert sorted(hub.downloads) == [name_file(number) for number in range(1, FILES + 1)]


def test_heldout_samples_are_the_tokens_that_llm_c_scores(hub: FineWebHub) -> None:
    tokens = np.resize(np.arange(50257, dtype=np.uint16), 10_500_000)
    write_tokens(hub.folder / VALIDATION, tokens)
    write_tokens(hub.folder / FIRST, tokens[:2000])
    samples = load(hub, pin({"data.sequence_length": 1024, "data.hub.train": FIRST}))
    assert samples.heldout_count * 1024 == 10_485_760
    assert np.array_equal(samples.heldout_samples(0, 1), [tokens[:1025]])
    assert np.array_equal(samples.heldout_samples(10_239, 5), [tokens[10_484_736:10_485_761]])
    assert hub.downloads == [VALIDATION]


def test_a_late_joiner_gets_the_first_file_its_window_and_the_next(hub: FineWebHub) -> None:
    samples = load(hub, pin())
    read(samples)
    prefetch(samples, 4 * ROWS, 4 * ROWS + 1)
    assert hub.downloads == [name_file(number) for number in (1, 5, 6, 7, 8, 9)]


def test_the_prefetched_files_outlast_two_of_the_largest_rounds(hub: FineWebHub) -> None:
    """A round takes 2.7 files, like 32 steps of 8.4M tokens. The batch ends with its window."""
    write_files(hub, 20)
    samples = load(hub, pin(size_rounds(3, growth=9)))
    prefetch(samples, 3 * ROWS, 4 * ROWS)
    assert hub.downloads == [name_file(number) for number in range(2, 11)]
    hub.downloads.clear()
    read(samples, 4 * ROWS, 4 * ROWS + 2 * 27)
    assert hub.downloads == []


def watch_stored(hub: FineWebHub) -> list[int]:
    """Return a list that gets the number of stored files at every download."""
    counts: list[int] = []
    serve = hub.cdn.behaviour

    def count_and_serve(request: Request) -> None:
        # A file that is renamed during the listing may appear under both names.
        counts.append(len({name.removesuffix(".partial") for name in list_stored(hub)}))
        serve(request)

    hub.cdn.behaviour = count_and_serve
    return counts


@pytest.mark.slow
@pytest.mark.parametrize("size", [5, 20])
def test_a_peer_stays_within_its_stated_disk_and_downloads_through_audits_and_a_restart(
    hub: FineWebHub, size: int
) -> None:
    """The run makes two passes, and the peer restarts in the second."""
    files = 40
    write_files(hub, files)
    config = pin({**size_rounds(size), "run.total_tokens": 2 * files * ROWS * 8, **_NO_WARMUP})
    footprint = compute_footprint(config, PeerOptions())
    file_bytes = (hub.folder / FIRST).stat().st_size
    period = rules_of(config).intervals.period_rounds
    counts = watch_stored(hub)
    samples = load(hub, config)
    samples.heldout_samples(0, 1)
    rounds: list[list[int]] = []
    for index, start in enumerate(range(0, 2 * files * ROWS, size)):
        if start == (files + 16) * ROWS:
            samples = load(hub, config)
        downloads = len(hub.downloads)
        rounds.append(read(samples, start, start + size))
        assert index == 0 or len(hub.downloads) == downloads, "training waits for no download"
        prefetch(samples, start + size, start + 2 * size)
        if index % period == period - 1:
            audited = index + 1 - period
            assert read(samples, audited * size, (audited + 1) * size) == rounds[audited]
    assert max(counts) * file_bytes == footprint.kept_data_bytes < 0.5 * config.data.size_bytes
    assert {FIRST, VALIDATION} <= list_stored(hub)
    assert 2 * files < len(hub.downloads) <= footprint.data_bytes / file_bytes


@pytest.mark.slow
def test_audits_of_old_rounds_beside_prefetches_stay_within_the_limit(hub: FineWebHub) -> None:
    write_files(hub, 40)
    config = pin()
    counts = watch_stored(hub)
    samples = load(hub, config)
    samples.heldout_samples(0, 1)
    expected = read(samples, 0, 40 * ROWS)
    starts = range(ROWS, 40 * ROWS, 3 * ROWS)
    with ThreadPoolExecutor(3) as pool:
        for start in starts:
            pool.submit(samples.prefetch, BatchInterval(start, start + 1))
        windows = list(pool.map(lambda start: read(samples, start, start + 3 * ROWS), starts))
    prefetch(samples, 0, 1)
    assert list(chain(*windows)) == expected[ROWS:]
    assert max(counts) == count_kept_files(config)


def test_a_rollback_downloads_each_deleted_file_once(hub: FineWebHub) -> None:
    write_files(hub, 30)
    samples = load(hub, pin(size_rounds(ROWS)))

    def train() -> Iterator[int]:
        for start in range(ROWS, 25 * ROWS, ROWS):
            yield from read(samples, start, start + ROWS)
            prefetch(samples, start + ROWS, start + 2 * ROWS)

    assert list(train()) == list(train())
    assert max(Counter(hub.downloads).values()) == 2


def test_the_flagship_keeps_under_3_gb_of_tokens() -> None:
    config = pin_like_fineweb(load_run_config(Path("fineweb-600m")))
    assert compute_footprint(config, PeerOptions()).kept_data_bytes < 3e9


@pytest.mark.slow
def test_an_auditor_downloads_deleted_files_before_it_takes_the_device(
    hub: FineWebHub, tmp_path: Path
) -> None:
    config = pin({**_TINY_MODEL, **_NO_WARMUP})
    run = AuditedRun(
        tmp_path,
        config,
        data_hub=hub.site.address,
        download_dir=str(tmp_path / "own"),
        allowed_hosts=(hub.cdn.host,),
    )
    run.play(3)
    for number in (2, 3, 4):
        (tmp_path / "own" / name_file(number)).unlink(missing_ok=True)
    hub.downloads.clear()
    assert run.audits.rebuild(Rebuild(run.describe(0), math.inf)).is_done
    assert hub.downloads
    hub.downloads.clear()
    assert run.audit().outcome == "pass"
    assert hub.downloads == []


def test_a_deleted_file_is_downloaded_and_verified_again(hub: FineWebHub) -> None:
    write_files(hub, 30)
    samples = load(hub, pin())
    window = partial(read, samples, ROWS, 4 * ROWS)
    expected = window()
    read(samples, 4 * ROWS, 30 * ROWS)
    assert name_file(2) not in list_stored(hub)
    assert window() == expected
    (hub.folder.with_name("own") / name_file(2)).unlink()  # as `inspect audit` may do
    write_tokens(hub.folder / name_file(2), np.arange(8 * ROWS + 3))
    with pytest.raises(DataError, match="does not have the hash"):
        window()


def test_an_abandoned_download_is_deleted_like_a_file(hub: FineWebHub) -> None:
    write_files(hub, 30)
    samples = load(hub, pin())
    read(samples)
    abandoned = hub.folder.with_name("own") / f"{name_file(2)}.partial"
    abandoned.write_bytes(b"left by a crash")
    read(samples, 4 * ROWS, 30 * ROWS)
    assert not abandoned.exists()


def test_all_pages_are_listed_and_their_links_choose_no_host(hub: FineWebHub) -> None:
    expected = pin().data.hub.files
    hub.page_files = 3
    hub.link_base = hub.cdn.address
    config = pin_hub_files(load_run_config(Path("fineweb-124m")), Downloads(None, (hub.cdn.host,)))
    assert config.data.hub.files == expected
    assert sum("cursor=" in name for name in hub.site.asked) == 3
    assert hub.cdn.asked == []


@pytest.mark.parametrize(
    ("body", "status", "link", "problem"),
    [
        (b"[]", 200, "", f"lists no '{name_file(4)}'.*cut off"),
        (b'[{"path": "a', 200, "", "no valid list"),
        (b"", 404, "", "status 404"),
        pytest.param(b"[]", 200, '</?cursor=3>; rel="next"', "100 pages", marks=pytest.mark.slow),
    ],
)
def test_a_listing_that_breaks_off_or_never_ends_is_an_error(
    hub: FineWebHub, body: bytes, status: int, link: str, problem: str
) -> None:
    hub.page_files = 3
    serve = hub.site.behaviour

    def spoil_second_page(request: Request) -> None:
        if "cursor=" in request.name:
            request.answer(body, status, Link=link)
        else:
            serve(request)

    hub.site.behaviour = spoil_second_page
    with pytest.raises(DataError, match=problem):
        pin()


def test_a_short_list_of_names_does_not_shorten_the_corpus(hub: FineWebHub) -> None:
    serve = hub.site.behaviour

    def name_one_file(request: Request) -> None:
        if "/revision/" in request.name:
            request.answer(json.dumps({"sha": COMMIT, "siblings": [{"rfilename": FIRST}]}).encode())
        else:
            serve(request)

    hub.site.behaviour = name_one_file
    assert len(pin().data.hub.files) == FILES + 1


def test_a_copy_of_a_run_keeps_its_hashes_whatever_the_hub_lists(hub: FineWebHub) -> None:
    config = pin()
    write_tokens(hub.folder / FIRST, np.arange(8 * ROWS + 3))
    assert pin_hub_files(config, Downloads()).data.hub == config.data.hub


def test_the_flagship_pins_a_third_of_its_dataset_and_says_when_that_repeats() -> None:
    config = pin_like_fineweb(load_run_config(Path("fineweb-600m")))
    assert len(config.data.hub.files) == 331 + 1
    assert config.data.hub.files[-1].startswith(VALIDATION)
    assert describe_repeats(config, 33 * 10**9) is None
    # The files have 33.1B tokens, but no sample spans two of them.
    assert "up to 2 times" in str(describe_repeats(config, 33_100_000_000))
    assert "3.02 times the 33.1B tokens" in str(describe_repeats(config, 100 * 10**9))


@pytest.mark.parametrize(
    ("header", "token", "problem"),
    [
        ((20240801, 1, 99), 0, "lacks the header"),
        ((20240520, 7, 99), 0, "lacks the header"),
        ((20240520, 1, 98), 0, "declares 98 tokens"),
        ((), 50257, "has token 50257"),
    ],
)
def test_an_invalid_file_is_refused_by_name(
    hub: FineWebHub, header: tuple[int, ...], token: int, problem: str
) -> None:
    write_tokens(hub.folder / FIRST, [token] * 99, header)
    samples = load(hub, pin())
    for _ in range(2):
        with pytest.raises(DataError, match=f"{FIRST} {problem}"):
            read(samples)


@pytest.mark.usefixtures("hub")
@pytest.mark.parametrize(
    ("key", "value", "problem"),
    [
        ("data.hub.dataset", "no/such", "status 401.*must be public"),
        ("data.hub.validation", "other.bin", "lists no 'other.bin'"),
        ("data.hub.train", "other*", "no file matches"),
        ("data.sequence_length", 100, f"{FIRST} is too short"),
        ("data.size_bytes", 100, "not pinned"),
        ("data.hub.files", [f"../a.bin 2000 {'0' * 64}"], "data.hub.files"),
        ("data.token_bytes", 4, "2-byte tokens"),
    ],
)
def test_wrong_settings_are_refused(key: str, value: object, problem: str) -> None:
    with pytest.raises((DataError, ConfigError), match=problem):
        pin({key: value})


def test_throttling_costs_only_time(
    hub: FineWebHub, pauses: list[float], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("psyche_p2p.data.hub.HUB_PIECE_BYTES", 500)
    hub.quota = 1
    hub.window_s = 200
    read(load(hub, pin()))
    assert hub.downloads == [FIRST] * 3
    assert pauses == [201] * 4


@pytest.mark.parametrize(("stated", "wait_s"), [("7", 8), ("999999", 300), ("soon", 4)])
def test_a_throttled_peer_does_not_give_up(
    hub: FineWebHub, pauses: list[float], stated: str, wait_s: float
) -> None:
    serve = hub.cdn.behaviour

    def throttle(request: Request) -> None:
        if len(pauses) < 10:
            request.answer(b"", 429, Retry_After=stated)
        else:
            serve(request)

    hub.cdn.behaviour = throttle
    read(load(hub, pin()))
    assert pauses == [wait_s] * 10


def test_an_outage_is_no_data_error_and_ends(hub: FineWebHub) -> None:
    samples = load(hub, pin())
    serve = hub.cdn.behaviour
    hub.cdn.behaviour = lambda request: request.answer(b"", 503)
    with pytest.raises(Unavailable):
        read(samples)
    hub.cdn.behaviour = serve
    read(samples)


def test_creating_a_run_offline_fails_within_a_minute(
    monkeypatch: pytest.MonkeyPatch, pauses: list[float]
) -> None:
    with socket.socket() as unreachable:  # it does not listen, so connections are refused
        unreachable.bind(("127.0.0.1", 0))
        monkeypatch.setenv("HF_ENDPOINT", f"http://127.0.0.1:{unreachable.getsockname()[1]}")
        with pytest.raises(Unavailable):
            pin()
    assert sum(pauses) < 60


def load_patiently(
    hub: FineWebHub, pauses: list[float], reports: list[tuple[float, str | None]]
) -> SampleSource:
    """Load the samples as a peer's trainer does. `reports` gets each report with its time."""
    waiter = make_waiter(pauses, reports)
    return PatientSamples(load_watched(hub, waiter), waiter, math.inf)


def make_waiter(pauses: list[float], reports: list[tuple[float, str | None]]) -> OutageWaiter:
    return OutageWaiter(
        lambda cause: reports.append((sum(pauses), cause)), pauses.append, lambda: sum(pauses)
    )


def load_watched(hub: FineWebHub, waiter: OutageWaiter) -> SampleSource:
    folder = hub.folder.with_name("own")
    downloads = Downloads(
        folder, (hub.cdn.host,), waits_for_hub=False, on_failure=waiter.on_failure
    )
    return load_samples(pin(), downloads=downloads)


@pytest.mark.parametrize("failure_s", [0, 20], ids=["refusing", "silent"])
def test_outage_is_named_in_time_behind_the_prefetches_of_many_rounds(
    hub: FineWebHub, pauses: list[float], failure_s: float
) -> None:
    reports: list[tuple[float, str | None]] = []
    waiter = make_waiter(pauses, reports)
    samples = load_watched(hub, waiter)
    serve = hub.cdn.behaviour
    is_reading = threading.Event()

    def fail_until_named(request: Request) -> None:
        is_reading.wait()  # meanwhile, a prefetch holds the file's lock
        if reports:
            serve(request)
        else:
            pauses.append(failure_s)
            request.answer(b"", 503)

    def begin_to_read() -> list[int]:
        is_reading.set()
        return read(samples)

    hub.cdn.behaviour = fail_until_named
    for _ in range(8):
        samples.prefetch(BatchInterval(0, 1))
    waiter.outlast(begin_to_read)
    prefetch(samples, 0, 1)  # which waits for all of them
    named_s, cause = reports[0]
    assert named_s <= 25
    assert "status 503" in str(cause)
    assert reports[-1][1] is None


def test_failures_that_delay_no_read_for_long_are_not_reported(
    hub: FineWebHub, pauses: list[float]
) -> None:
    reports: list[tuple[float, str | None]] = []
    samples = load_patiently(hub, pauses, reports)
    serve = hub.cdn.behaviour
    hub.cdn.behaviour = lambda request: request.answer(b"", 503)
    prefetch(samples, 0, 1)

    def fail_once(request: Request) -> None:
        hub.cdn.behaviour = serve
        request.answer(b"", 503)

    hub.cdn.behaviour = fail_once
    read(samples)
    assert reports == []


@pytest.mark.parametrize("status", [403, 429, 503, None])
def test_a_trainer_outlasts_five_minutes_of_errors(
    hub: FineWebHub, pauses: list[float], status: int | None
) -> None:
    reports: list[tuple[float, str | None]] = []
    samples = load_patiently(hub, pauses, reports)
    serve = hub.cdn.behaviour

    def fail_at_first(request: Request) -> None:
        if sum(pauses) >= 300:
            serve(request)
        elif status is None:
            request.hang_up()
        else:
            request.answer(b"", status)

    hub.cdn.behaviour = fail_at_first
    assert len(read(samples)) == ROWS
    named_s, cause = reports[0]
    assert named_s <= 10
    assert (f"status {status}" if status else "disconnected") in str(cause)
    resumed_s, cause = reports[-1]
    assert cause is None
    assert resumed_s <= 330


def test_a_throttled_trainer_says_so_at_once_and_waits_as_long_as_asked(
    hub: FineWebHub, pauses: list[float]
) -> None:
    reports: list[tuple[float, str | None]] = []
    samples = load_patiently(hub, pauses, reports)
    hub.quota = 1
    read(samples)
    assert [(time_s, cause is None) for time_s, cause in reports] == [(0, False), (300, True)]
    assert hub.throttled == 1


def test_a_trainer_does_not_wait_for_a_file_with_the_wrong_hash(
    hub: FineWebHub, pauses: list[float]
) -> None:
    samples = load_patiently(hub, pauses, [])
    write_tokens(hub.folder / FIRST, np.arange(8 * ROWS + 3))
    with pytest.raises(DataError, match="does not have the hash"):
        read(samples)
    assert pauses == []


def test_a_wait_with_a_limit_ends_with_the_outage_as_its_error() -> None:
    def withhold() -> None:
        raise MirrorsUnavailable("no peer serves the chunk", 4.0)

    with pytest.raises(Unavailable, match="no peer serves"):
        OutageWaiter(lambda _: None, pytest.fail).outlast(withhold, limit_s=0)  # type: ignore[arg-type]


def test_doctor_follows_the_redirect_to_the_cdn(hub: FineWebHub) -> None:
    config = pin()
    endpoint, allowed_hosts = find_hub((hub.cdn.host,))
    options = PeerOptions(hub=endpoint, allowed_hosts=allowed_hosts)
    (served,) = examine_data(config, options)
    assert served.remedy is None
    hub.cdn.behaviour = lambda request: request.answer(b"", 403)
    (refused,) = examine_data(config, options)
    assert "status 403" in refused.detail
    assert refused.remedy


@pytest.mark.parametrize("count", [8 * ROWS + 3, 200])
def test_a_file_that_changed_on_the_hub_is_refused(hub: FineWebHub, count: int) -> None:
    samples = load(hub, pin())
    write_tokens(hub.folder / FIRST, np.arange(count))
    with pytest.raises(DataError, match=FIRST):
        read(samples)


def test_a_file_that_changed_on_disk_is_refused_and_a_restart_replaces_it(hub: FineWebHub) -> None:
    config = pin()
    samples = load(hub, config)
    expected = read(samples)
    own = hub.folder.with_name("own")
    write_tokens(own / FIRST, np.arange(200))
    with pytest.raises(DataError, match=f"{FIRST}' was changed.*restart"):
        read(samples)
    (own / f"{FIRST}.partial").write_bytes(b"spoiled by a crash")
    assert read(load(hub, config)) == expected
    hub.downloads.clear()
    assert read(load(hub, config)) == expected
    assert hub.downloads == []


def test_a_redirect_to_another_host_is_not_followed(hub: FineWebHub) -> None:
    with pytest.raises(DataError, match=f"{FIRST}.*--allow-host {hub.cdn.host}"):
        read(load_samples(pin()))
    assert hub.cdn.asked == []


def test_a_mirror_may_redirect_to_the_hubs_cdn_and_the_prompt_says_so(
    hub: FineWebHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = pin()
    options = PeerOptions(hub=hub.site.address)
    shown = "\n".join(describe_footprint(config, options, compute_footprint(config, options)))
    assert "redirects may lead to *.huggingface.co, *.hf.co" in shown
    cdn = "https://cas-bridge.xethub.hf.co/a"
    hub.site.behaviour = lambda request: request.answer(b"Found", 302, Location=cdn)
    resolve = socket.getaddrinfo
    monkeypatch.setattr(
        socket, "getaddrinfo", lambda _, *rest, **how: resolve("127.0.0.1", *rest, **how)
    )
    # The policy admits the name, and still checks the address that it resolves to.
    with pytest.raises(DataError, match="is not a public address"):
        read(load(hub, config))


def test_the_prompt_shows_the_whole_download_the_traffic_and_the_cdn(hub: FineWebHub) -> None:
    config = pin()
    options = PeerOptions(hub=HUB)
    footprint = compute_footprint(config, options)
    assert (
        footprint.data_bytes
        == footprint.kept_data_bytes
        == sum(path.stat().st_size for path in hub.folder.iterdir())
    )
    assert footprint.hosts.permits("https://cas-bridge.xethub.hf.co/a?Signature=b")
    assert not footprint.hosts.permits("http://cas-bridge.xethub.hf.co/a")
    shown = "\n".join(describe_footprint(config, options, footprint))
    assert "huggingface.co; redirects may lead to *.huggingface.co, *.hf.co" in shown
    assert "with 4 trainers, this peer sends about" in shown
