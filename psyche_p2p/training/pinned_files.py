"""Downloads of a pinned model into the run's directory, from a hub or from the run's peers.

Only pinned files are requested, and only their pinned number of bytes. The hub's client library is
not used: it would send the operator's token, follow any redirect and write outside the run's
directory. So a gated model comes from the operator's cache or own copy, or from peers. A file that
the node has linked from the cache (`node/permission/cached_model.py`) is not downloaded.

The configuration pins one hash per file. So a file is fetched from one peer for as long as that
peer serves it, is verified once complete, and on a mismatch is fetched again from the next peer.

The configuration describes each pinned file by a `line` of its name, its size in bytes and its
hash, separated by spaces.
"""

import math
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

from psyche_p2p.common.errors import DataError, ModelError, Unavailable
from psyche_p2p.common.log import get_logger
from psyche_p2p.data.hosts import HostPolicy
from psyche_p2p.data.http import HUB_PIECE_BYTES, HUB_TIMEOUT_S, Mirror, MirrorFailed, Mirrors
from psyche_p2p.data.serving import PIECE_BYTES
from psyche_p2p.model.checkpoint.manifest import FileDigest, digest_file
from psyche_p2p.model.checkpoint.safetensors import SINGLE_FILE, write_index
from psyche_p2p.model.nn.hf_config import CONFIG_FILE
from psyche_p2p.model.spec.pinned import PinnedModel
from psyche_p2p.training.ipc.messages import Download

_AT_ONCE = 8
"""The number of peers that are probed concurrently."""
_PROBE_BYTES = 64 << 10
"""The most bytes that are requested from a peer to time it."""
_FIRST_PAUSE_S = 1.0
_LONGEST_PAUSE_S = 30.0
_log = get_logger(__name__)


def complete_model(model: PinnedModel, download: Download, allowed_hosts: Sequence[str]) -> Path:
    """Download the files that a model's directory lacks, and return it.

    The node has linked what the Hugging Face cache holds. The rest comes from the hub, then peers.
    """
    folder = download.folder
    if not (download.url or download.peers or folder.exists()):
        raise explain_absence(model)
    if download.url is not None:
        try:
            download_model(folder, model, download.url, allowed_hosts)
        except ModelError as error:
            if download.peers is None:
                raise
            # The error's remedy is left out, since the operator need not do anything.
            _log.info(f"downloading the {model.title} from the run's peers", cause=error.cause)
    if download.peers is not None:
        fetch_model(folder, model, download.peers)
    write_file_index(folder, model)
    return folder


def explain_absence(model: PinnedModel) -> ModelError:
    """Return the error for a model that has no source."""
    remedy = f"give the model's directory with --{model.role}"
    return ModelError(f"this run's {model.title} is not here", remedy)


def download_model(
    folder: Path, model: PinnedModel, url: str, allowed_hosts: Sequence[str]
) -> None:
    """Download a model from its directory on a hub, resuming an earlier attempt.

    Raises:
        ModelError: The hub is unreachable, or does not have the pinned files.
    """
    policy = HostPolicy.for_urls([url], allowed_hosts, has_hub=True)
    with closing(Mirrors([url], policy, HUB_TIMEOUT_S)) as hub:
        try:
            for line in model.files:
                _download_file(folder, line, hub, HUB_PIECE_BYTES)
        except (DataError, Unavailable) as error:
            wanted = model.name + (f" --revision {model.revision}" if model.revision else "")
            raise ModelError(
                f"cannot download the {model.title}: {error.cause}",
                f"get it with `hf download {wanted}`, which uses your token, and start again",
            ) from error
        for line in model.tokenizer_files:
            with suppress(DataError, Unavailable):  # training works without the tokenizer
                _download_file(folder, line, hub, HUB_PIECE_BYTES)


def fetch_model(
    folder: Path, model: PinnedModel, peers: str, pause: Callable[[float], None] = time.sleep
) -> None:
    """Download a model from the run's peers, retrying indefinitely.

    The URL `peers` followed by a number addresses one peer.
    """
    files = _PeerDownloader(folder, peers, model.prefix)
    pause_s = _FIRST_PAUSE_S
    for line in model.files:
        while not files.fetch(line):
            # The first failures are normal: the founder may still be loading the model.
            if pause_s == _LONGEST_PAUSE_S:
                remedy = f"give a local copy with --{model.role}"
                _log.warning(f"no peer serves the {model.title} yet; {remedy}")
            pause(pause_s)
            pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)
    for line in model.tokenizer_files:  # training works without the tokenizer
        files.fetch(line)


class _PeerDownloader:
    """A downloader of pinned files that rotates through the run's peers."""

    def __init__(self, folder: Path, peers: str, prefix: str) -> None:
        self._folder = folder
        self._prefix = prefix
        self._peers = peers
        self._policy = HostPolicy.trusting(peers)
        self._turn = range(_AT_ONCE)
        """The numbers of the peers to probe next."""

    def fetch(self, line: str) -> bool:
        """Download a pinned file unless it exists; on failure rotate peers and return False."""
        name, size, _ = line.split()
        if (self._folder / name).exists():
            return True
        source = self._find_fastest(name, int(size))
        if source is None:
            self._turn = range(self._turn.stop, self._turn.stop + len(self._turn))
            return False
        with closing(Mirrors([f"{self._peers}{source}/{self._prefix}"], self._policy)) as peer:
            try:
                _download_file(self._folder, line, peer, PIECE_BYTES)
            except (DataError, Unavailable) as error:
                _log.debug("a peer did not provide a pinned file", cause=error.cause)
            else:
                return True
        self._turn = range(source + 1, source + 2)  # in turn: the fastest peer may be Byzantine
        return False

    def _find_fastest(self, name: str, size: int) -> int | None:
        """Probe the current peers for a file's tail; return the fastest, or None if all fail."""

        def measure(number: int) -> tuple[float, int]:
            mirror = Mirror(f"{self._peers}{number}/{self._prefix}", self._policy)
            began_s = time.monotonic()
            probe_bytes = min((size - 1) % PIECE_BYTES + 1, _PROBE_BYTES)  # within the last piece
            try:
                mirror.get_range(name, size - probe_bytes, probe_bytes, size)
            except MirrorFailed:
                return math.inf, number
            finally:
                mirror.close()
            return time.monotonic() - began_s, number

        with ThreadPoolExecutor(_AT_ONCE) as pool:
            seconds, number = min(pool.map(measure, self._turn))
        return number if math.isfinite(seconds) else None


def _download_file(folder: Path, line: str, source: Mirrors, piece_bytes: int) -> None:
    """Download a pinned file unless it exists."""
    name, size, digest = line.split()
    pinned = FileDigest(int(size), bytes.fromhex(digest))
    if not (folder / name).exists():
        source.download(folder / name, int(size), piece_bytes, lambda at: digest_file(at) == pinned)


def write_file_index(folder: Path, model: PinnedModel) -> None:
    """Write the index of a model in several files, which the run does not pin."""
    names = (line.split()[0] for line in model.files)
    files = [name for name in names if name != CONFIG_FILE]
    if files != [SINGLE_FILE]:
        write_index(folder, files)
