"""Whether a run's founder keeps an archive without having asked for one."""

from pathlib import Path

from psyche_p2p.common.log import get_logger
from psyche_p2p.config import RunConfig, run_id
from psyche_p2p.node.options import PeerOptions
from psyche_p2p.node.permission.disk import estimate_archive_bytes, show_bytes
from psyche_p2p.node.run_directory import find_archive, locate_default_archive
from psyche_p2p.node.storage.home import Home

_MAX_BYTES = 10**9
_log = get_logger(__name__)


def choose_archive(config: RunConfig, options: PeerOptions) -> Path | None:
    """Return the directory of a peer's archive, which need not exist yet; None for no archive.

    An archive is useful only if it is whole. So its size is judged once, when the first run of a
    lineage is founded. From then on it grows for as long as its directory exists, even if more
    trainers or a larger budget take it beyond the estimate.
    """
    kept = find_archive(options)
    default = locate_default_archive(options)
    is_founding = bool(Home(options.home).locate_run(run_id(config)).read_permit())
    if kept is not None or default is None or not is_founding or config.resume.run:
        return kept
    size_bytes = estimate_archive_bytes(config)
    if size_bytes < _MAX_BYTES:
        return default
    _log.info(
        f"archive:  none, since it could take {show_bytes(size_bytes)}; to make the model "
        "verifiable, start again now with --archive DIR"
    )
    return None
