"""A real peer whose snapshots all lie in mid-window, and that replays few rounds from genesis.

python -m tests.support.node.faults.mid_window_peer start ...
"""

from __future__ import annotations

from unittest.mock import patch

from psyche_p2p.cli.main import main
from psyche_p2p.ids import Tier
from psyche_p2p.node.training import scheduler
from psyche_p2p.node.training.scheduler import TrainerScheduler

WINDOW = 7
"""The run's `optimizer.reset_interval_rounds`."""
MAX_REPLAYED_ROUNDS = 2
_take_snapshot = TrainerScheduler._take_snapshot


async def _take_in_mid_window(self: TrainerScheduler, tier: Tier) -> float:
    return await _take_snapshot(self, tier) if self._applied % WINDOW else 0.0


if __name__ == "__main__":
    with (
        patch.object(scheduler, "MAX_REPLAYED_ROUNDS", MAX_REPLAYED_ROUNDS),
        patch.object(TrainerScheduler, "_take_snapshot", _take_in_mid_window),
    ):
        main()
