"""Loading a run's samples from the data provider that its configuration names."""

import os
import shutil
import tempfile
import weakref
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from psyche_p2p.common.errors import DataError
from psyche_p2p.common.text import show_all
from psyche_p2p.config import DataConfig, DataPartConfig, RunConfig
from psyche_p2p.config.schema import HubConfig
from psyche_p2p.data.builtin import load_builtin_samples
from psyche_p2p.data.hosts import HostPolicy, find_hub
from psyche_p2p.data.http import HUB_TIMEOUT_S, Mirrors
from psyche_p2p.data.hub import HubFile, HubSamples, pin_files
from psyche_p2p.data.manifest import require_manifest
from psyche_p2p.data.parquet import RowSamples, open_parquet_files
from psyche_p2p.data.remote_tokens import open_remote_tokens
from psyche_p2p.data.samples import (
    MixedSamples,
    Part,
    SampleSource,
    TokenSamples,
)
from psyche_p2p.data.tokens import (
    DATASET_INFO,
    MANIFEST,
    MAX_MANIFEST_BYTES,
    SHARDS,
    DatasetInfo,
    Progress,
    decode_dataset_info,
    find_packing,
    open_token_files,
)

BYTE_VALUES = 256
PREPARED_TOKENS: dict[str, Any] = {"provider": "tokens", "files": (SHARDS,)}
"""The keys of `[data]` that name the files of a prepared dataset."""
_ALL_BYTES = 1 << 30
"""The largest dataset, in bytes, that is downloaded in full when it comes from the run's peers, so
that the peers serving it may leave. Of a larger one, only the chunks that are read are fetched.
"""
_HELDOUT_SAMPLES = 32
"""The number of held-out samples to aim for. A small dataset holds out a larger fraction than the
default to reach it, up to `MAX_HELDOUT_FRACTION`.
"""
MAX_HELDOUT_FRACTION = 0.1
_MAX_INFO_BYTES = 16 << 20
_COMPARE = (
    "with the founder's run directory, find the file that differs: "
    "psyche-peer inspect data RUN/run.toml --diff RUN/manifest.txt --data-dir DIR"
)


@dataclass(frozen=True, slots=True)
class Downloads:
    """This machine's settings for data that is downloaded."""

    directory: Path | None = None
    """The directory for downloads and decoded parquet, which is never --data-dir. None stands for a
    temporary directory.
    """
    allowed_hosts: tuple[str, ...] = ()
    """The operator's --allow-host."""
    peers: tuple[str, ...] = ()
    """URLs of the peer's own loopback mirror, if token files come from the run's peers."""
    hub: str | None = None
    """The URL of the Hub that the operator accepted; None for that of the environment."""
    waits_for_hub: bool = True
    """False if the caller waits out the Hub's rate limits itself."""
    on_failure: Callable[[str], None] | None = None
    """Receives the cause of each failed request for samples, also in a background thread."""

    def open_hub(self, directory: str = "") -> Mirrors:
        """Return a directory of the Hub."""
        endpoint, allowed_hosts = find_hub(self.allowed_hosts)
        urls = [f"{self.hub or endpoint}/{directory}"]
        policy = HostPolicy.for_urls(urls, allowed_hosts, has_hub=True)
        return Mirrors(
            urls, policy, HUB_TIMEOUT_S, is_patient=self.waits_for_hub, on_failure=self.on_failure
        )


def load_samples(
    config: RunConfig,
    data_dir: Path | None = None,
    on_progress: Progress = lambda _: None,
    downloads: Downloads | None = None,
) -> SampleSource:
    """Open the samples of a run, and check them against its pinned manifest.

    Files in `data_dir` are checked at once and never written. Downloads are checked on arrival.
    """
    downloads = downloads or Downloads()
    return _Loader(config, config.data, data_dir, on_progress, downloads).load()


def list_places(data: DataConfig) -> tuple[DataConfig | DataPartConfig, ...]:
    """Return the sections that each describe one corpus: a mixture's parts, or else `data`."""
    return data.parts or (data,)


def describe_tokens(
    dataset: DatasetInfo, length: int, bos_token_id: int, *, is_served: bool
) -> dict[str, Any]:
    """Return the section `[data]` for a prepared dataset, without what `pin_data` adds.

    `length` is the sequence length in tokens. A slot, the room of one sample in the files, is
    longer than that only for GRPO, which stores each prompt's row in it (`prepare/prompts.py`).
    """
    slot_length = dataset.sample_tokens or length
    return {
        **PREPARED_TOKENS,
        "token_bytes": dataset.token_bytes,
        "sequence_length": length,
        "row_bytes": slot_length - length,
        "bos_token_id": bos_token_id,
        "truncated": dataset.is_truncated,
        "serve_to_peers": is_served,
        "heldout_fraction": choose_heldout_fraction(dataset.tokens // slot_length),
        "heldout_tail": dataset.heldout_tail,
    }


def read_packing(
    place: DataConfig | DataPartConfig, data_dir: Path | None, downloads: Downloads
) -> DatasetInfo | None:
    """Return the about.json of a corpus of packed rows; None for data that suits any length."""
    if place.provider == "tokens" and data_dir is not None:
        return find_packing(data_dir, place.files)
    if place.provider != "http" or not place.mirrors:
        return None
    policy = HostPolicy.for_urls(place.mirrors, downloads.allowed_hosts)
    with closing(Mirrors(place.mirrors, policy)) as mirrors:
        info = decode_dataset_info(mirrors.get_file(DATASET_INFO, _MAX_INFO_BYTES), DATASET_INFO)
    return info if info.sample_tokens else None


def pin_heldout_rows(config: RunConfig, data_dir: Path | None, downloads: Downloads) -> RunConfig:
    """Return the run with the held-out rows that were set aside when each corpus was packed.

    Raises DataError if a corpus was packed for another sequence length.
    """
    places: list[DataConfig | DataPartConfig] = [config.data, *config.data.parts]
    infos = [read_packing(place, data_dir, downloads) for place in places]
    _require_packed_length(config.data, zip(places, infos, strict=True))

    def pin[Place: (DataConfig, DataPartConfig)](place: Place, info: DatasetInfo | None) -> Place:
        if info is None:
            return place
        return place.model_copy(update={"heldout_tail": info.heldout_tail or place.heldout_tail})

    parts = tuple(map(pin, config.data.parts, infos[1:], strict=True))
    data = pin(config.data, infos[0]).model_copy(update={"parts": parts})
    return config.model_copy(update={"data": data})


def _require_packed_length(
    data: DataConfig, corpora: Iterable[tuple[DataConfig | DataPartConfig, DatasetInfo | None]]
) -> None:
    """Raise DataError if samples would begin inside rows, and cut replies from their prompts."""
    length = data.sequence_length
    packed = {
        ", ".join(place.files or place.mirrors): info.sample_tokens - data.row_bytes
        for place, info in corpora
        if info is not None
    }
    lengths = set(packed.values())
    if lengths <= {length}:
        return
    listed = show_all(
        [f"{name} was packed for a sequence length of {each}" for name, each in packed.items()]
    )
    longest = max(lengths)
    if len(lengths) == 1:
        target = length
        remedy = f"set it to {longest}, or pack the same input"
    else:  # a shorter length would truncate rows
        target = longest
        shorter = show_all([name for name, each in packed.items() if each < longest])
        remedy = f"use the longest, {longest}, and pack the input of {shorter}"
    raise DataError(
        f"{listed}, but data.sequence_length is {length}",
        f"{remedy} into a new directory and use that: "
        f"psyche-peer data prepare IN --tokenizer FILE --sample-tokens {target} --out DIR",
    )


def choose_heldout_fraction(samples: int) -> float:
    """Choose a held-out fraction that can reveal overfitting even on a small dataset."""
    usual: float = DataConfig.model_fields["heldout_fraction"].default
    return round(min(MAX_HELDOUT_FRACTION, max(usual, _HELDOUT_SAMPLES / max(1, samples))), 3)


def pin_hub_files(config: RunConfig, downloads: Downloads) -> RunConfig:
    """Return the configuration with the commit and the files of `data.hub` set."""
    hub = pin_files(config.data.hub, downloads.open_hub())
    return config.model_copy(update={"data": config.data.model_copy(update={"hub": hub})})


def probe_hub(config: HubConfig, downloads: Downloads) -> None:
    """Download one byte of a pinned file, which passes the Hub's redirects. Raises PsycheError."""
    name, size, _ = config.files[0].split()
    with closing(downloads.open_hub(_locate_files(config))) as hub:
        hub.get_range(name, 0, 1, int(size), lambda _: None)


def probe_mirror(url: str, downloads: Downloads) -> None:
    """Download a mirror's manifest. Raises PsycheError."""
    with closing(Mirrors([url], HostPolicy.for_urls([url], downloads.allowed_hosts))) as mirror:
        mirror.get_file(MANIFEST, MAX_MANIFEST_BYTES)


def _locate_files(config: HubConfig) -> str:
    return f"datasets/{config.dataset}/resolve/{config.revision}"


def pin_data(config: RunConfig, samples: SampleSource) -> RunConfig:
    """Return the configuration with the data pinned: its manifest's hash and its size are set.

    Each part of a mixture is pinned too. Peers refuse data that does not match the pins.
    """

    def pin_of(source: SampleSource) -> dict[str, object]:
        return {"manifest": source.manifest.digest.hex(), "size_bytes": source.manifest.size_bytes}

    loaded = samples.parts if isinstance(samples, MixedSamples) else ()
    parts = tuple(
        part.model_copy(update=pin_of(source.samples))
        for part, source in zip(config.data.parts, loaded, strict=True)
    )
    data = config.data.model_copy(update=pin_of(samples) | {"parts": parts})
    return config.model_copy(update={"data": data})


def unpin_data(config: RunConfig) -> RunConfig:
    """Return the run without the pins of `pin_data`, so that other data loads too."""
    unpinned: dict[str, object] = {"manifest": "", "size_bytes": 0}
    parts = tuple(part.model_copy(update=unpinned) for part in config.data.parts)
    data = config.data.model_copy(update=unpinned | {"parts": parts})
    return config.model_copy(update={"data": data})


@dataclass(frozen=True, slots=True)
class _Loader:
    """The settings shared by all data providers."""

    run: RunConfig
    data: DataConfig
    data_dir: Path | None
    on_progress: Progress
    downloads: Downloads

    @property
    def vocab_size(self) -> int:
        return self.run.model.vocab_size

    def load(self) -> SampleSource:
        data = self.data
        if data.provider == "mixture":
            parts = [Part(p.name, p.weight, self._load_part(p), p.heldout) for p in data.parts]
            samples: SampleSource = MixedSamples(parts, data.shuffle_seed)
        else:
            samples = self._load_place(data)
        require_manifest(samples.manifest, data.manifest, _COMPARE)
        return samples

    def _load_part(self, part: DataPartConfig) -> SampleSource:
        """Load one part of a data mixture; errors are prefixed with its name."""
        directory = self.downloads.directory
        own_directory = None if directory is None else directory / part.name
        downloads = replace(self.downloads, directory=own_directory)
        data = self.data.model_copy(update={"heldout_tail": part.heldout_tail})
        try:
            samples = replace(self, data=data, downloads=downloads)._load_place(part)
            require_manifest(samples.manifest, part.manifest, _COMPARE)
        except DataError as error:
            raise DataError(f"{part.name}: {error.cause}", error.remedy) from error
        return samples

    def _load_place(self, place: DataConfig | DataPartConfig) -> SampleSource:
        match place.provider:
            case "builtin":
                return self._load_builtin(place)
            case "tokens" if peers := self.downloads.peers:
                return self._load_remote(place, peers, HostPolicy.trusting(peers[0]))
            case "tokens":
                return self._load_tokens(place)
            case "parquet":
                return self._load_parquet(place)
            case "http" if self.data.hub.dataset:
                return self._load_hub()
            case "http":
                policy = HostPolicy.for_urls(place.mirrors, self.downloads.allowed_hosts)
                return self._load_remote(place, place.mirrors, policy)
            case other:
                raise DataError(
                    f"{other} is not a valid data provider here", "correct data.provider"
                )

    def _load_builtin(self, place: DataConfig | DataPartConfig) -> SampleSource:
        if self.vocab_size < BYTE_VALUES:
            cause = f"the built-in text has {BYTE_VALUES} byte values, but the vocabulary size is"
            raise DataError(f"{cause} {self.vocab_size}", "raise model.vocab_size")
        return load_builtin_samples(self.data.model_copy(update={"manifest": place.manifest}))

    def _load_tokens(self, place: DataConfig | DataPartConfig) -> SampleSource:
        folder = self._require_folder("token")
        # A run file can be edited after `run create`, or started without it.
        if (info := find_packing(folder, place.files)) is not None:
            _require_packed_length(self.data, [(place, info)])
            if info.heldout_tail not in (0, place.heldout_tail):
                raise DataError(
                    f"the held-out rows fill the last {info.heldout_tail} samples of the data",
                    f"set heldout_tail = {info.heldout_tail} beside its `files`",
                )
        manifest, tokens = open_token_files(
            folder, place.files, place.token_bytes, self.vocab_size, self.on_progress
        )
        return TokenSamples(manifest, tokens, self.data)

    def _load_parquet(self, place: DataConfig | DataPartConfig) -> SampleSource:
        folder = self._require_folder("parquet")
        scratch = self.downloads.directory or Path(tempfile.gettempdir())
        length = self.data.slot_length
        manifest, tokens, starts = open_parquet_files(
            folder, place.files, self.vocab_size, length, self.on_progress, scratch
        )
        return RowSamples(manifest, tokens, starts, self.data)

    def _load_remote(
        self, place: DataConfig | DataPartConfig, urls: Sequence[str], policy: HostPolicy
    ) -> SampleSource:
        with ExitStack() as cleanup:
            folder = self._open_download_folder(cleanup)
            first = os.getpid()  # peers begin with different mirrors
            is_from_peers = urls == self.downloads.peers
            mirrors = Mirrors(
                urls,
                policy,
                first=first,
                is_patient=is_from_peers,
                on_failure=self.downloads.on_failure,
            )
            cleanup.callback(mirrors.close)
            manifest, tokens = open_remote_tokens(folder, mirrors, place, self.vocab_size)
            # From here on the connections and a temporary directory live as long as the tokens.
            weakref.finalize(tokens, cleanup.pop_all().close)
        if self.downloads.peers and manifest.size_bytes <= _ALL_BYTES:
            tokens.fetch_rest()
        return TokenSamples(manifest, tokens, self.data, downloader=tokens)

    def _load_hub(self) -> SampleSource:
        data = self.data
        hub = self.downloads.open_hub(_locate_files(data.hub))
        with ExitStack() as cleanup:
            folder = self._open_download_folder(cleanup)
            files = [HubFile(pin, folder, hub, self.vocab_size) for pin in data.hub.files]
            # The operator has accepted a download of `size_bytes`.
            if not files or 0 < data.size_bytes < sum(data.hub.list_sizes()):
                raise DataError("data.hub is not pinned", "make the run with `run create`")
            samples = HubSamples(files, self.run)
            weakref.finalize(samples, cleanup.pop_all().close)
        return samples

    def _open_download_folder(self, cleanup: ExitStack) -> Path:
        folder = self.downloads.directory
        if folder is None:
            folder = Path(tempfile.mkdtemp(prefix="psyche-data-"))
            cleanup.callback(shutil.rmtree, folder, ignore_errors=True)
        return folder

    def _require_folder(self, kind: str) -> Path:
        if self.data_dir is None:
            raise DataError(
                f"this run trains on {kind} files", "give their directory with --data-dir"
            )
        return self.data_dir
