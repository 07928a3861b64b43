"""Prepares a folder and says so after every step: `python -m tests.data.prepare_worker T IN OUT`.

It goes on when it is sent a line, or nobody can send one any more. It notes what is done after
every batch, and batches are small, so that there are many moments at which it can be killed.
"""

from __future__ import annotations

import sys
from pathlib import Path

from psyche_p2p.data.prepare import shards as module
from psyche_p2p.data.prepare.documents import find_sources
from psyche_p2p.data.prepare.encoders import load_encoder
from psyche_p2p.data.prepare.shards import Plan, prepare
from tests.manual_clock import ManualClock

SHARD_BYTES = 100_000
BATCH_BYTES = 150_000


class ImpatientClock(ManualClock):
    """Every look at it is ten seconds later."""

    def monotonic_s(self) -> float:
        self.advance_ms(10_000)
        return super().monotonic_s()


def main() -> None:
    tokenizer, source, out = map(Path, sys.argv[1:])
    module._BATCH_BYTES = BATCH_BYTES
    plan = Plan(find_sources([source]).sources, "text", load_encoder(tokenizer, None), SHARD_BYTES)

    def say(done: int) -> None:
        sys.stdout.write(f"{done}\n")
        sys.stdout.flush()
        sys.stdin.readline()

    manifest = prepare(plan, out, on_done=say, clock=ImpatientClock())
    sys.stdout.write(f"{manifest.digest.hex()}\n")


if __name__ == "__main__":
    main()
