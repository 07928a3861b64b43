"""The figures of the organizer's guide are the package's own estimates."""

import math
import re
import shlex
from dataclasses import replace
from pathlib import Path

import pytest
from lab.bench.plots import Results
from lab.bench.scaling.utilization import JOBS, make_planner

from psyche_p2p.common.ids import Helper, Tier
from psyche_p2p.config import RunConfig, load_run_config
from psyche_p2p.config.load import with_changes
from psyche_p2p.model.spec import memory
from psyche_p2p.node.options import PeerOptions
from psyche_p2p.node.permission.footprint import (
    compute_footprint,
    estimate_gpu_peer_bytes,
)
from psyche_p2p.node.permission.usage import describe_traffic, describe_writes
from psyche_p2p.node.storage.capacity import estimate_update_bytes
from psyche_p2p.runs.creation.plan import Planner
from psyche_p2p.runs.creation.summary import summarize
from tests.support.data.fineweb_hub import pin_like_fineweb
from tests.support.paths import ROOT

_GUIDE = (ROOT / "docs/how-to/community.md").read_text()
_GPU = memory.Device("cuda", is_bfloat16=True)
_FULL = Tier(0)


def plan_for_sixteen_gpus() -> Planner:
    """Return the planner of the guide's command, with the times of the simulated RTX 4090."""
    planner = make_planner(JOBS["605M"], peers=16, link_mbit=20)
    config = pin_like_fineweb(with_changes(planner.config, {"members.init_min_members": 8}))
    return replace(planner, config=config)


def require_in_guide(expected: str) -> None:
    is_current = expected in _GUIDE
    assert is_current, f"the guide should say:\n{expected}"


def show(size_bytes: float) -> str:
    """Round up, to a tenth for small sizes."""
    size_gb = size_bytes / 1e9
    return f"{math.ceil(10 * size_gb) / 10 if size_gb < 10 else math.ceil(size_gb)} GB"


def describe_trainer(config: RunConfig, tier: Tier, helper: Helper | None = None) -> str:
    gpu_bytes = memory.estimate_bytes(
        config, tier, 1, _GPU, recomputes=True, offloads_momentum=True, helper=helper
    )
    ram_bytes = estimate_gpu_peer_bytes(config, tier, helper)
    disk_bytes = compute_footprint(config, PeerOptions(tier=tier)).disk_bytes
    return f"{show(gpu_bytes)} | {show(ram_bytes)} | {show(disk_bytes)}"


def test_the_hardware_table_is_current() -> None:
    planner = plan_for_sixteen_gpus()
    config = planner.plan_preset()
    usage = summarize(config, planner).usage
    trainer = compute_footprint(config, PeerOptions())
    witness = compute_footprint(config, PeerOptions(tier=None))
    require_in_guide(f"""\
| Kind of peer | GPU memory | RAM | Disk, at most |
|---|---|---|---|
| Full model | {describe_trainer(config, _FULL)} |
| Helper, `--helper-fraction 0.5` | {describe_trainer(config, _FULL, Helper(50))} |
| Half width, `--tier 1` | {describe_trainer(config, Tier(1))} |
| Witness | None | {show(witness.memory_bytes)} | {show(witness.disk_bytes)} |

Each of sixteen RTX 4090s {describe_traffic(usage)}, \
including {show(trainer.data_bytes)} of tokens. It {describe_writes(usage)}. \
Slower GPUs need less per day.""")


def test_the_size_of_the_archive_is_current() -> None:
    planner = plan_for_sixteen_gpus()
    config = planner.plan_preset()
    predicted = planner.predict(config)
    sums_bytes = estimate_update_bytes(config)
    round_bytes = 16 * estimate_update_bytes(config, predicted.bits) + sums_bytes
    size_gb = round(predicted.rounds * round_bytes / 1e9, -1)
    mbit = 8 * round_bytes / predicted.round_s / 1e6
    require_in_guide(f"{size_gb:.0f} GB with sixteen trainers, at {mbit:.0f} Mbit/s")


def test_the_hours_are_those_of_the_benchmark() -> None:
    results = Results("utilization")
    lines = ["| Preset | 8 GPUs | 16 GPUs | 32 GPUs |", "|---|---|---|---|"]
    for model, job in JOBS.items():
        line = f"| `{job.preset}` |"
        for peers in (8, 16, 32):
            case = f"utilization.{model}, {peers} peers"
            hours = results.get_value(f"{case}: run time")
            speedup = results.get_value(f"{case}: estimated speedup")
            line += f" {hours:.2g} hours, speedup {speedup:.1f} |"
        lines.append(line)
    require_in_guide("\n".join(lines))


@pytest.mark.parametrize("preset", ["fineweb-124m", "fineweb-600m"])
def test_the_options_for_fineweb_edu_suit_both_presets(preset: str) -> None:
    (options,) = re.findall(r"```text\n(--set .*?)```", _GUIDE, re.DOTALL)
    changes = dict(word.split("=") for word in shlex.split(options) if "=" in word)
    hub = with_changes(load_run_config(Path(preset)), changes).data.hub
    assert all("edu" in name for name in (hub.dataset, hub.train, hub.validation))
