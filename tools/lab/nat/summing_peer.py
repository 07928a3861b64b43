"""`psyche-peer` that shares the arithmetic of its sums with the other peers on this machine.

The reducers of a group compute the same sum at the same time, each on its own machine. On one
machine they would queue for its cores, and an exchange would measure that queue. Here one of them
computes each stripe while the others wait, so a sum takes about as long as on one core.
"""

import fcntl
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

from psyche_p2p.cli.main import main
from psyche_p2p.codec import Stripe
from psyche_p2p.node.jobs import shards
from psyche_p2p.optim.aggregation import WeightedMean
from psyche_p2p.wire.records import ClosedRound

SUMS_FOLDER = "sums"
"""The directory, beside the peers' state directories, that holds the computed stripes."""


def _reduce_once(
    reduce: Callable[[WeightedMean, Stripe, ClosedRound], bytes],
    folder: Path,
    mean: WeightedMean,
    stripe: Stripe,
    closed: ClosedRound,
) -> bytes:
    with (folder / f"{closed.round}-{stripe.index}").open("a+b") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.seek(0)
        encoded = file.read()
        if not encoded:
            encoded = reduce(mean, stripe, closed)
            file.write(encoded)
    return encoded


if __name__ == "__main__":
    shared = Path(sys.argv[sys.argv.index("--home") + 1]).with_name(SUMS_FOLDER)
    shared.mkdir(exist_ok=True)
    vars(shards)["_reduce"] = partial(_reduce_once, vars(shards)["_reduce"], shared)
    main()
