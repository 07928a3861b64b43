"""`fineweb-600m` fits a home's machine, by the package's own estimates."""

from __future__ import annotations

from pathlib import Path

import pytest

from psyche_p2p.common.ids import Tier
from psyche_p2p.config import load_run_config
from psyche_p2p.config.load import with_changes
from psyche_p2p.coordinator.state.rules import MAX_AUDITED_STEPS
from psyche_p2p.model.spec import memory
from psyche_p2p.node.options import PeerOptions
from psyche_p2p.node.permission.footprint import compute_footprint, estimate_node_bytes
from tests.support.data.fineweb_hub import pin_like_fineweb

_PRESET = load_run_config(Path("fineweb-600m"))
_FULL = Tier(0)
_GPU = memory.Device("cuda", is_bfloat16=True)


@pytest.mark.parametrize("step_tokens", [1 << 22, 1 << 23])
def test_a_volunteer_needs_at_most_140_gb_of_disk(step_tokens: int) -> None:
    """These are the batch limits that `run create` chooses for 8 to 32 machines."""
    growth = MAX_AUDITED_STEPS * step_tokens // _PRESET.round_tokens
    config = pin_like_fineweb(with_changes(_PRESET, {"rounds.max_batch_growth": growth}))
    footprint = compute_footprint(config, PeerOptions())
    assert footprint.disk_bytes <= 140e9
    assert footprint.data_bytes == config.data.size_bytes < 67e9


def test_a_volunteer_with_a_gpu_or_a_witness_needs_at_most_16_gb_of_ram() -> None:
    host_bytes = estimate_node_bytes(_PRESET)
    host_bytes += memory.estimate_other_bytes(_PRESET, _FULL, memory.CPU)
    # A GPU with little memory leaves its momentum in RAM.
    momentum_bytes = memory.count_momentum_bytes(_PRESET, _FULL, _GPU, helper=None)
    replay_bytes = memory.estimate_replay_bytes(_PRESET, _FULL)
    auditing_trainer_bytes = host_bytes + momentum_bytes + replay_bytes
    recounting_witness_bytes = host_bytes + memory.count_working_bytes(_PRESET)
    assert auditing_trainer_bytes <= 16e9
    assert recounting_witness_bytes <= 16e9
