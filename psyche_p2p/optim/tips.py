"""Tips: the pieces of other shards that a trainer tests, because one of their reducers reports.

In a sharded round a trainer applies its private tests (`reputation.py`) to the pieces that it
holds. An attack on one shard would be seen by that group alone, and exclusion takes a majority of
all trainers. So each report is also a tip about the reporter's shard. A tip is never believed: the
follower fetches the piece, and reports only what it finds itself.
"""

from __future__ import annotations

import random
from collections.abc import Sequence

from psyche_p2p.codec import SignSource
from psyche_p2p.optim.aggregation import Contribution

TIPS_EACH = 2
"""Tips followed per reporter and round. In groups of four, f false reporters cost 2.7 updates."""


def draw_tips(
    updates: Sequence[Contribution[SignSource]],
    seats: Sequence[int | None],
    own: int,
    rng: random.Random,
) -> set[tuple[int, int]]:
    """Return the place in `updates` and the shard of each piece to fetch.

    Args:
        seats: For each update, the shard that its trainer reduces, if any.
        own: The place of our update. Peers that it reports already need no further evidence.
    """
    unreported = {update.peer for update in updates} - {updates[own].peer, *updates[own].distrusted}
    tips = set[tuple[int, int]]()
    for reporter, shard in zip(updates, seats, strict=True):
        if reporter.is_trusted and shard is not None and shard != seats[own]:
            named = [peer for peer in reporter.distrusted if peer in unreported]
            drawn = rng.sample(named, min(TIPS_EACH, len(named)))
            tips.update((place, shard) for place, u in enumerate(updates) if u.peer in drawn)
    return tips
