"""The configuration of a script's run."""

from __future__ import annotations

from psyche_p2p.config import RunConfig
from tests.support.coordinator.world import identity, make_config

STEPS, BATCH = 10, 16


def make_script_config(owner: str = "", steps: int = STEPS) -> RunConfig:
    """Return a run with steps of `BATCH` rows, for up to four founding members."""
    return make_config(
        run={"total_rounds": steps, "owner": owner},
        members={"allowlist": [identity(index).peer_id for index in range(1, 5)]},
        rounds={
            "global_batch_size": BATCH,
            "equal_batches": False,
            "max_round_train_s": 3600.0,
            "epoch_s": 14400.0,
        },
        model={
            "architecture": "custom",
            "max_tier": 0,
            "pretrained": {"tensors": ["custom.layers.weight 4"]},
        },
        data={"provider": "custom"},
        schedule={"kind": "constant", "learning_rate": 0.5},
    )
