"""Prepares a dataset in lockstep with a test.

python -m tests.support.data.prepare_worker T IN OUT

After each batch it prints its progress and waits for a line or EOF on stdin. Batches are small and
each is checkpointed, so that there are many moments at which it can be killed.
"""

import sys
from pathlib import Path

from psyche_p2p.data.prepare import preparation as module
from psyche_p2p.data.prepare.documents import find_sources
from psyche_p2p.data.prepare.encoders import load_encoder
from psyche_p2p.data.prepare.preparation import Preparation, prepare
from tests.support.manual_clock import ManualClock

FILE_BYTES = 10_000
BATCH_BYTES = 15_000


class FastForwardClock(ManualClock):
    """A clock that advances ten seconds on every reading."""

    def monotonic_s(self) -> float:
        self.advance_ms(10_000)
        return super().monotonic_s()


def main() -> None:
    tokenizer, source, out = map(Path, sys.argv[1:])
    module._BATCH_BYTES = BATCH_BYTES
    plan = Preparation(
        find_sources([source]).sources, "text", load_encoder(tokenizer, None), FILE_BYTES
    )

    def report(done: int) -> None:
        sys.stdout.write(f"{done}\n")
        sys.stdout.flush()
        sys.stdin.readline()

    manifest = prepare(plan, out, on_done=report, clock=FastForwardClock())
    sys.stdout.write(f"{manifest.digest.hex()}\n")


if __name__ == "__main__":
    main()
