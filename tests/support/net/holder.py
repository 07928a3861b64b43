"""A blob server in its own process, for tests to kill: python -m tests.support.net.holder.

Arguments: a directory, its name, the certificates' validity span, and the blob's chunk count.
Prints its port, and exits when its standard input closes.
"""

import asyncio
import sys
from pathlib import Path

from psyche_p2p.net.limits import CallLimits
from tests.support.net.builders import make_blob, make_person, serve_members

SLOW = CallLimits(bytes_per_s=4 << 20)
"""Keeps a download in progress until the test acts."""


async def hold(folder: Path, name: str, valid_s: tuple[int, int], chunks: int) -> None:
    """Serve the blob to Alice."""
    person, alice = make_person(name, valid_s), make_person("alice", valid_s)
    async with serve_members(person, folder, [alice], limits=SLOW) as host:
        host.store.add(make_blob(chunks))
        sys.stdout.write(f"{host.port}\n")
        sys.stdout.flush()
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(
        hold(Path(sys.argv[1]), sys.argv[2], (int(sys.argv[3]), int(sys.argv[4])), int(sys.argv[5]))
    )
