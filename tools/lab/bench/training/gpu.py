"""Estimate memory and time on an RTX 4090 and on smaller GPUs. No figure is from a real GPU.

\b
memory    a trainer's planned memory on 24 GB, against its tensors' peak
muloco    pre-training of a 1B model on small GPUs, as a full peer and as a helper
offload   LoRA in NF4, and an audit, on GPUs that cannot hold the model
passes    the forward and backward times that `tools/bench pace` simulates

The real trainer runs on a simulated GPU, with samples of 1,024 tokens. Each eager kernel's time
follows from its FLOPs or its memory traffic, at an assumed speed (`lab/gpu/meter.py`). A GPU's free
memory is its nominal size in GiB, minus 1 GB.
"""

import gc
import math
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

import click

from lab.bench.figures import Figure, RegressionBaseline, print_figures
from lab.gpu.meter import Meter
from lab.gpu.plug import plug_in, why_unavailable
from lab.report import check_option
from psyche_p2p.common.errors import ExitCode, ResourceError
from psyche_p2p.common.ids import Helper
from psyche_p2p.config import Quantization
from psyche_p2p.model.spec.placement import Placement, estimate_ram_bytes, estimate_transfer_s

_FREE_BYTES = 24 * 10**9
_RANK = 8
_PLANNED = (
    *((name, "adamw", _RANK) for name in ("135M", "1B", "8B")),
    *((name, optimizer, 0) for name in ("135M", "1B") for optimizer in ("adamw", "muloco")),
)
_MOST_PLANNED = 1.2
_MOST_PLANNED_IF_CHECKPOINTED = RegressionBaseline(1.203).most
"""The plan adds the LM head's temporaries to a recomputed layer, although they take turns."""
_PACED_S = {5: 0.4, 16: 1.3}
"""What `pace` simulates for a model of 1B, by the number of samples."""
_OFFLOADED = (
    ("8B", 6, 16, None),
    ("32B", 12, 32, None),
    ("70B", 12, 64, None),
    ("32B", 24, 32, 0.65),
)
"""Model, the gigabytes of the card and of the host, and the least share of time in kernels."""
_TAKEN_BYTES = 10**9
"""What a card's driver and desktop take of its GiB."""
_MULOCO = (
    ("full", None, 18.0, 17.0),
    ("momentum_in_ram", None, 15.0, 15.0),
    ("quarter_helper", Helper(25), ((12 << 30) - _TAKEN_BYTES) / 1e9, 12.0),
)
"""The case, its helper mode, the GPU's free GB, and the most GB that it may plan and use."""


@click.command(help=__doc__, epilog="Example: tools/bench gpu memory --check")
@click.argument("part", type=click.Choice(("memory", "muloco", "offload", "passes")))
@click.option("--json", "as_json", is_flag=True, help="Print each figure as a line of JSON.")
@check_option
def bench(part: str, as_json: bool, check: bool) -> ExitCode:
    parts = {
        "memory": _plan,
        "muloco": _fit_muloco,
        "offload": _offload,
        "passes": _time_passes,
    }
    with TemporaryDirectory() as name:
        figures = parts[part](_plug_in(), Path(name))
        return print_figures(f"gpu.{part}", figures, as_json, check)


def _plug_in() -> Meter:
    if reason := why_unavailable():
        raise ResourceError(reason, "on a real GPU, run psyche-peer doctor --gpu")
    return plug_in("cuda", _FREE_BYTES, has_values=False)


def _plan(meter: Meter, folder: Path) -> Iterator[Figure]:
    from lab.gpu import trace

    for name, optimizer, rank in _PLANNED:
        state = trace.open_traced(trace.make_run(name, optimizer, rank), folder)
        size, steps = state.micro_batch, 1 + (optimizer == "muloco")
        peak = trace.trace_round(state, meter, 2 * size, steps).peak_bytes
        case = f"{name}.{state.base.form.precision.value if state.base else optimizer}"
        how = f"GB (estimated), micro-batch {size}"
        if state.recomputes:
            how += ", checkpointed"
        yield Figure(f"{case}.peak", peak / 1e9, how, most=_FREE_BYTES / 1e9)
        most = _MOST_PLANNED_IF_CHECKPOINTED if state.recomputes else _MOST_PLANNED
        yield Figure(f"{case}.plan", state.estimate_memory(size) / peak, "times that", 1.0, most)
        del state
        gc.collect()


def _fit_muloco(meter: Meter, folder: Path) -> Iterator[Figure]:
    from lab.gpu import trace
    from psyche_p2p.model.nn.precision import Precision

    for case, helper, free_gb, most_gb in _MULOCO:
        meter.capacity_bytes = round(free_gb * 1e9)
        state = trace.open_traced(trace.make_run("1B", "muloco"), folder, helper=helper)
        size = state.micro_batch
        place = "in RAM" if state.offloads_momentum else "on the GPU"
        planned_gb = state.estimate_memory(size) / 1e9
        yield Figure(f"{case}.plan", planned_gb, f"GB, momentum {place}", most=most_gb)
        peak = trace.trace_round(state, meter, 2 * size, steps=2).peak_bytes
        yield Figure(f"{case}.peak", peak / 1e9, "GB (estimated)", most=planned_gb)
        state.working.dtype = Precision.FLOAT32.dtype
        exact = trace.trace_round(state, meter, 2 * size, steps=2, precision=Precision.FLOAT32)
        yield Figure(f"{case}.audit", exact.peak_bytes / 1e9, "GB (estimated), fp32", most=most_gb)
        del state
        gc.collect()


def _offload(meter: Meter, folder: Path) -> Iterator[Figure]:
    from lab.gpu import trace
    from psyche_p2p.model.nn.precision import Precision

    for name, card_gb, host_gb, least_busy in _OFFLOADED:
        meter.capacity_bytes = (card_gb << 30) - _TAKEN_BYTES
        config = trace.make_run(name, "adamw", _RANK)
        state = trace.open_traced(config, folder, host_gb * 10**9)
        assert state.base is not None, "a LoRA run"
        placement = Placement(state.base.form, state.micro_batch)
        case = f"{name}.{card_gb}GB"
        free_gb = meter.capacity_bytes / 1e9
        how = (
            f"GB (estimated) in {state.base.form.precision.value}, "
            f"micro-batch {state.micro_batch}, "
            f"{state.count_offloaded_layers()} layers offloaded"
        )
        # Running out of memory raises, and so does a smaller micro-batch than the planned one.
        traced = trace.trace_round(state, meter, state.micro_batch)
        yield Figure(f"{case}.peak", traced.peak_bytes / 1e9, how, most=free_gb)
        exact = trace.trace_round(replace(state, micro_batch=1), meter, 1, 1, Precision.FLOAT32)
        yield Figure(f"{case}.audit", exact.peak_bytes / 1e9, "GB (estimated), fp32", most=free_gb)
        ram_gb = estimate_ram_bytes(config, placement) / 1e9
        yield Figure(f"{case}.ram", ram_gb, "GB (estimated)", most=host_gb)
        busy = traced.passes_s / traced.seconds
        yield Figure(f"{case}.busy", busy, "(estimated)", least_busy or -math.inf)
        # The plan of `run create` predicts the overhead from this estimate.
        waiting_s = state.micro_batch * estimate_transfer_s(config, placement)
        ratio = (traced.passes_s + waiting_s) / traced.seconds
        yield Figure(f"{case}.planned_time", ratio, "times the traced", 0.85, 1.15)
        del state
        gc.collect()


def _time_passes(meter: Meter, folder: Path) -> Iterator[Figure]:
    from lab.gpu import trace
    from psyche_p2p.runs.creation.lora_defaults import with_quantization

    config = with_quantization(trace.make_run("1B", "adamw", _RANK), Quantization.NONE)
    state = trace.open_traced(config, folder)
    sample_s = trace.trace_round(state, meter, state.micro_batch).passes_s / state.micro_batch
    for samples, paced_s in _PACED_S.items():
        seconds = samples * sample_s
        yield Figure(f"1B.{samples}", seconds, "s (estimated)", 0.85 * paced_s, 1.15 * paced_s)
