"""`fineweb-600m` fits a home's machine, by the package's own estimates."""

from pathlib import Path

import pytest
from lab.bench.scaling.utilization import JOBS, make_planner

from psyche_p2p.common.ids import Tier
from psyche_p2p.config import load_run_config
from psyche_p2p.config.load import with_changes
from psyche_p2p.model.spec import memory
from psyche_p2p.node.options import PeerOptions
from psyche_p2p.node.permission.footprint import compute_footprint, estimate_node_bytes
from psyche_p2p.node.storage.capacity import choose_store_bytes
from tests.support.data.fineweb_hub import pin_like_fineweb

_PRESET = load_run_config(Path("fineweb-600m"))
_FULL = Tier(0)
_GPU = memory.Device("cuda", is_bfloat16=True)


def test_the_store_takes_at_most_115_gb_with_audits_in_a_tenth_of_the_time() -> None:
    assert _PRESET.committee.audit_fraction == 0.1
    assert choose_store_bytes(_PRESET) <= 115e9


@pytest.mark.parametrize("peers", [8, 32])
def test_a_volunteer_needs_at_most_140_gb_of_disk(peers: int) -> None:
    growth = make_planner(JOBS["605M"], peers).plan_preset().rounds.max_batch_growth
    config = pin_like_fineweb(with_changes(_PRESET, {"rounds.max_batch_growth": growth}))
    footprint = compute_footprint(config, PeerOptions())
    assert footprint.disk_bytes <= 140e9
    assert config.data.size_bytes < 67e9
    assert footprint.data_bytes <= 1.25 * config.data.size_bytes, "audits download some again"


def test_a_volunteer_with_a_gpu_or_a_witness_needs_at_most_16_gb_of_ram() -> None:
    processes_bytes = estimate_node_bytes(_PRESET) + memory.estimate_process_bytes(_PRESET.model)
    host_bytes = processes_bytes + memory.estimate_host_bytes(_PRESET)
    # A GPU with little memory leaves its momentum in RAM.
    momentum_bytes = memory.count_momentum_bytes(_PRESET, _FULL, _GPU, helper=None)
    replay_bytes = memory.estimate_replay_bytes(_PRESET, _FULL)
    auditing_trainer_bytes = host_bytes + momentum_bytes + replay_bytes
    witness_bytes = processes_bytes + memory.estimate_replica_bytes(_PRESET)
    recounting_witness_bytes = witness_bytes + memory.count_working_bytes(_PRESET)
    assert auditing_trainer_bytes <= 16e9
    assert recounting_witness_bytes <= 16e9
