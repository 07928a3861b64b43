"""Measure the memory of a training step at tiers 0, 1 and 2: sliced against masked models.

Each measurement is a child process's peak RSS above its imports, over a step (forward, backward,
momentum) with a realistic batch. A masked model holds all weights and runs the tier through narrow
views; a sliced model holds only the tier's prefix. For shapes too large to run, the bytes of
parameters, gradients and momentum are computed.
"""

from __future__ import annotations

import math
import os
import subprocess
import sys
from pathlib import Path

import click

from lab.bench.report import report
from psyche_p2p.cli.localnet_options import config_option

_TIERS = (0, 1, 2)
_STATE_COPIES = 3  # parameters, gradients, momentum
_BYTES = 4
_ABOVE = "MiB above the imports"
# Freed tensors go back to the system at once, so that the peak is of live memory; without this two
# runs of the same child differ by 10%
_MALLOC = {"MALLOC_MMAP_THRESHOLD_": "65536", "MALLOC_TRIM_THRESHOLD_": "65536"}
_LARGE_SHAPES = {
    # Llama 3.2 1B and Llama 2 7B, as published
    "1b": {"vocab": 128_256, "hidden": 2048, "ffn": 8192, "layers": 16, "kv": 512, "tied": True},
    "7b": {"vocab": 32_000, "hidden": 4096, "ffn": 11_008, "layers": 32, "kv": 4096, "tied": False},
}


@click.command(help=__doc__, epilog="Example: tools/bench memory --repeats 1")
@config_option("nanogpt-20m")
@click.option("--batch", default=4, show_default=True, help="Samples in a micro-batch.")
@click.option("--length", default=256, show_default=True, help="Tokens in a sample.")
@click.option("--repeats", default=3, show_default=True, help="Runs per result (median).")
@click.option("--measure", nargs=2, type=str, hidden=True, help="TIER MODE, in this process.")
def bench(
    path: Path, batch: int, length: int, repeats: int, measure: tuple[str, str] | None
) -> None:
    if measure:
        held, how = measure
        click.echo(_measure(path, int(held), how == "masked", batch, length))
        return
    command = [sys.executable, "-m", "lab.bench", "memory", "--config", str(path)]
    command += ["--batch", str(batch), "--length", str(length)]
    peaks: dict[tuple[int, str], int] = {}
    for mode in ("sliced", "masked"):
        for tier in _TIERS:
            measured = [*command, "--measure", str(tier), mode]
            peaks[tier, mode] = _median_of_children(measured, repeats)
            report(f"memory.tier{tier}_{mode}", round(peaks[tier, mode] / 1024, 1), _ABOVE)
    for mode, suffix in (("sliced", ""), ("masked", "_masked")):
        for tier in _TIERS[1:]:
            saving = 1 - peaks[tier, mode] / peaks[0, "sliced"]
            report(f"memory.tier{tier}_saving{suffix}", round(saving, 4), "of tier 0")
    for name in _LARGE_SHAPES:
        for tier in _TIERS[1:]:
            saving = 1 - _parameters(name, tier) / _parameters(name, 0)
            gib = _parameters(name, tier) * _STATE_COPIES * _BYTES / 2**30
            report(
                f"memory.{name}_tier{tier}_saving_computed",
                round(saving, 4),
                "of parameters, gradients and momentum",
                state_gib=round(gib, 1),
            )


def _median_of_children(command: list[str], repeats: int) -> int:
    environment = {**os.environ, **_MALLOC}
    peaks = [
        int(subprocess.run(command, stdout=subprocess.PIPE, check=True, env=environment).stdout)
        for _ in range(repeats)
    ]
    return sorted(peaks)[len(peaks) // 2]


def _measure(config_path: Path, tier: int, masked: bool, batch: int, length: int) -> int:
    """Return the peak RSS of two training steps in this process, in KiB above the imports."""
    import torch

    from psyche_p2p.config import load_run_config
    from psyche_p2p.ids import Tier
    from psyche_p2p.model.nn.gradients import accumulate_gradients
    from psyche_p2p.model.nn.transformer import initial_model

    torch.set_num_threads(1)
    config = load_run_config(config_path).model
    torch.ones(64, 64) @ torch.ones(64, 64)  # the math library's own buffers belong to the imports
    before = _peak_kib()
    model = initial_model(config, 0, Tier(0 if masked else tier))
    momentum = [torch.zeros_like(parameter) for parameter in model.parameters()]
    tokens_bt = torch.arange(batch * (length + 1)).reshape(batch, -1) % config.vocab_size
    for _ in range(2):
        model.zero_grad()
        accumulate_gradients(model, tokens_bt, model.view_at(Tier(tier)))
        for buffer, parameter in zip(momentum, model.parameters(), strict=True):
            if parameter.grad is not None:
                buffer.mul_(0.9).add_(parameter.grad)
    return _peak_kib() - before


def _peak_kib() -> int:
    """Read VmHWM, which unlike ru_maxrss is not inherited across exec."""
    status = Path("/proc/self/status").read_text()
    return int(next(line for line in status.splitlines() if line.startswith("VmHWM")).split()[1])


def _parameters(name: str, tier: int) -> int:
    shape = _LARGE_SHAPES[name]
    hidden, kv = shape["hidden"], shape["kv"]
    attention = 2 * hidden * hidden + 2 * hidden * kv
    ffn = 3 * hidden * (shape["ffn"] >> tier)
    embeddings = shape["vocab"] * hidden * (1 if shape["tied"] else 2)
    return math.floor(embeddings + shape["layers"] * (attention + ffn + 2 * hidden) + hidden)
