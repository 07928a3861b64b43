"""Following the local networks of benchmarks."""

import shutil
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from lab.localnet.peer import Peer
from psyche_p2p.common.errors import LocalError

_TICK_S = 0.1
_STALL_S = 180.0


@contextmanager
def bench_folder(keep: Path | None) -> Iterator[Path]:
    """Yield the directory for homes and logs: `keep`, or a temporary one."""
    folder = keep or Path(tempfile.mkdtemp(prefix="psyche-bench-"))
    folder.mkdir(parents=True, exist_ok=True)
    try:
        yield folder
    finally:
        if keep is None:
            shutil.rmtree(folder, ignore_errors=True)


def follow(peers: Sequence[Peer], condition: Callable[[], bool], stall_s: float = _STALL_S) -> None:
    """Poll until `condition()` holds. Raises LocalError if a peer exits or rounds stall."""
    newest, moved_s = last_round(peers), time.monotonic()
    while not condition():
        time.sleep(_TICK_S)
        for peer in peers:
            if peer.update():
                raise LocalError(
                    f"peer {peer.number} ended: {peer.last_log_line()}", "try it again"
                )
        if last_round(peers) > newest:
            newest, moved_s = last_round(peers), time.monotonic()
        if time.monotonic() - moved_s > stall_s:
            raise LocalError(f"no round was closed for {stall_s:g} s", "try it again")


def last_round(peers: Sequence[Peer]) -> int:
    """Return the latest round that any peer saw closed, or -1."""
    return max(-1 if peer.tally.last_round is None else peer.tally.last_round for peer in peers)
