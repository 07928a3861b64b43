"""The hardware table of the organizer's guide states the package's own estimates."""

from __future__ import annotations

import math
from dataclasses import replace
from pathlib import Path

from lab.bench.scaling.utilization import JOBS, make_planner

from psyche_p2p.common.ids import Helper, Tier
from psyche_p2p.config import RunConfig, load_run_config
from psyche_p2p.config.load import with_changes
from psyche_p2p.model.spec import memory
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.node.options import PeerOptions
from psyche_p2p.node.permission.footprint import compute_footprint, estimate_node_bytes
from psyche_p2p.runs.creation.plan import Planner
from tests.support.paths import ROOT

_FINEWEB_BYTES = 2 * 10_355_324_043 + 104 * 1024
_GPU = memory.Device("cuda", is_bfloat16=True)
_FULL = Tier(0)
_DAY_S = 86400


def plan_for_sixteen_gpus() -> Planner:
    """Return the planner of the guide's command, with the times of the simulated RTX 4090."""
    pins = {"data.manifest": "0" * 64, "data.size_bytes": _FINEWEB_BYTES}
    preset = load_run_config(Path("fineweb-124m"))
    config = with_changes(preset, {"members.init_min_members": 8, **pins})
    planner = make_planner(JOBS["100M"], peers=16, link_mbit=20)
    ratio = count_parameters(config.model) / count_parameters(planner.config.model)
    return replace(planner, config=config, measured=planner.measured.scale(ratio, ratio))


def show(size_bytes: float) -> str:
    """Round up, to a tenth for small sizes."""
    size_gb = size_bytes / 1e9
    return f"{math.ceil(10 * size_gb) / 10 if size_gb < 10 else math.ceil(size_gb)} GB"


def estimate_ram_bytes(config: RunConfig, tier: Tier) -> int:
    return estimate_node_bytes(config) + memory.estimate_other_bytes(config, tier, memory.CPU)


def describe_trainer(config: RunConfig, tier: Tier, helper: Helper | None = None) -> str:
    gpu_bytes = memory.estimate_bytes(config, tier, 1, _GPU, helper=helper)
    ram_bytes = estimate_ram_bytes(config, tier) + memory.estimate_replay_bytes(config, tier)
    disk_bytes = compute_footprint(config, PeerOptions(tier=tier)).disk_bytes
    return f"{show(gpu_bytes)} | {show(ram_bytes)} | {show(disk_bytes)}"


def test_the_hardware_table_is_current() -> None:
    planner = plan_for_sixteen_gpus()
    config = planner.plan_preset()
    predicted = planner.predict(config)
    traffic = f"{round(predicted.round_bytes * _DAY_S / predicted.round_s / 1e9, -1):.0f} GB"
    on_cpu = compute_footprint(config, PeerOptions())
    cpu_bytes = on_cpu.memory_bytes + memory.estimate_replay_bytes(config)
    witness = compute_footprint(config, PeerOptions(tier=None))
    recount_bytes = estimate_ram_bytes(config, _FULL) + memory.count_working_bytes(config)
    expected = f"""
| Full model | {describe_trainer(config, _FULL)} | {traffic} |
| Helper, `--helper-fraction 0.5` | {describe_trainer(config, _FULL, Helper(50))} | {traffic} |
| Half width, `--tier 1` | {describe_trainer(config, Tier(1))} | Up to {traffic} |
| Full model on a CPU | None | {show(cpu_bytes)} | {show(on_cpu.disk_bytes)} | {traffic} |
| Witness | None | {show(recount_bytes)} | {show(witness.disk_bytes)} | Up to {traffic} |

Those machines finish in about {predicted.rounds * predicted.round_s / 3600:.0f} hours, \
and each sends {show(predicted.rounds * predicted.round_bytes)} in that time. \
Every trainer also downloads {show(on_cpu.data_bytes)} of tokens"""
    is_current = expected in (ROOT / "docs/how-to/community.md").read_text()
    assert is_current, f"the guide should say:{expected}"
