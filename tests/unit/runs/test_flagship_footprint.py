"""`fineweb-600m` fits a home's machine, by the package's own estimates."""

from pathlib import Path

import pytest
from lab.bench.scaling.utilization import JOBS, make_planner

from psyche_p2p.common.ids import Tier
from psyche_p2p.config import load_run_config
from psyche_p2p.config.load import with_changes
from psyche_p2p.coordinator.rewinds import MAX_REWIND_POINTS
from psyche_p2p.node.options import PeerOptions
from psyche_p2p.node.permission.footprint import compute_footprint, estimate_gpu_peer_bytes
from psyche_p2p.node.storage.capacity import (
    choose_store_bytes,
    count_lasting_snapshots,
    count_least_store_bytes,
)
from tests.support.data.fineweb_hub import pin_like_fineweb

_PRESET = load_run_config(Path("fineweb-600m"))
_FULL = Tier(0)


def test_a_volunteer_keeps_five_snapshots_or_at_least_one_and_the_founder_every_point() -> None:
    def count_lasting(store_bytes: int) -> int:
        return count_lasting_snapshots(_PRESET, _FULL, store_bytes)

    assert count_lasting(count_least_store_bytes(_PRESET)) == 1
    assert count_lasting(choose_store_bytes(_PRESET)) == 5
    assert count_lasting(choose_store_bytes(_PRESET, is_founder=True)) > MAX_REWIND_POINTS


@pytest.mark.parametrize("peers", [8, 32])
def test_a_volunteer_needs_at_most_55_gb_of_disk_and_can_do_with_25(peers: int) -> None:
    growth = make_planner(JOBS["605M"], peers).plan_preset().rounds.max_batch_growth
    config = pin_like_fineweb(with_changes(_PRESET, {"rounds.max_batch_growth": growth}))
    footprint = compute_footprint(config, PeerOptions())
    assert footprint.disk_bytes <= 55e9
    limited = compute_footprint(config, PeerOptions(max_disk_bytes=25 * 10**9))
    assert limited.disk_bytes == 25e9
    assert config.data.size_bytes < 67e9
    assert footprint.data_bytes <= 1.25 * config.data.size_bytes, "audits download some again"


def test_a_volunteer_with_a_gpu_needs_at_most_12_gb_of_ram_and_a_witness_7() -> None:
    assert estimate_gpu_peer_bytes(_PRESET, _FULL) <= 12e9
    assert compute_footprint(_PRESET, PeerOptions(tier=None)).memory_bytes <= 7e9
