"""A `psyche-peer` that counts its asyncio tasks and objects, for `tools/bench endurance`.

    python -m lab.bench.counted_peer FOLDER ARGUMENT ...

The counts, which /proc does not show, are appended to FOLDER/PID as JSON lines. Bounded tables and
caches get limits so small that they are full long before the benchmark looks for growth.
"""

from __future__ import annotations

import asyncio
import gc
import json
import os
import sys
import time
from collections.abc import Callable, Coroutine
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

from psyche_p2p.api.session import Session
from psyche_p2p.cli.main import main
from psyche_p2p.coordinator import mempool, proposal
from psyche_p2p.crypto import identity
from psyche_p2p.member import history
from psyche_p2p.net.gossip.pubsub import Gossip, GossipLimits
from psyche_p2p.node import peer
from psyche_p2p.node.endpoints import bulk_endpoint
from psyche_p2p.wire.codec import cached_by_identity

_EVERY_S = 2.0
_KEPT = 256
Live = Callable[..., Coroutine[Any, Any, Any]]
SMALL_TABLES: tuple[tuple[ModuleType, str, Any], ...] = (
    (bulk_endpoint, "CACHED_BYTES", 1 << 20),
    (identity, "_MAX_SEEN", _KEPT),
    (history, "_KEPT_ROOTS", _KEPT),
    # emptied when full: at its own size, a sawtooth of 1 MiB with a period of 500 rounds
    (proposal, "list_held_blobs", cached_by_identity(16)(mempool._list_held_blobs)),
    (peer, "Gossip", partial(Gossip, limits=GossipLimits(remembered=_KEPT))),
)
"""Patches as (module, attribute, replacement)."""


async def count_for_ever(path: Path) -> None:
    """Append this process's counts to `path` periodically."""
    with path.open("a") as file:
        while True:
            counts = {
                "time_ms": time.time_ns() // 1_000_000,
                "tasks": len(asyncio.all_tasks()),
                "objects": _count_objects(),
            }
            file.write(json.dumps(counts) + "\n")
            file.flush()
            await asyncio.sleep(_EVERY_S)


def _count_objects() -> int:
    """Return `len(gc.get_objects())` without letting other threads run in between.

    While that list exists, a tuple that another thread is building cannot be resized (SystemError).
    """
    return next(map(len, iter(gc.get_objects, None)))


def counted(live: Live, folder: Path) -> Live:
    """Wrap the peer's main coroutine so that the counter runs beside it."""

    async def live_and_count(*arguments: Any) -> Any:
        counting = asyncio.create_task(count_for_ever(folder / str(os.getpid())))
        try:
            return await live(*arguments)
        finally:
            counting.cancel()

    return live_and_count


if __name__ == "__main__":
    for module, name, value in SMALL_TABLES:
        setattr(module, name, value)
    Session.live = counted(Session.live, Path(sys.argv[1]))  # type: ignore[method-assign]
    main(sys.argv[2:])
