"""Compute the memory and the utilization of an RTX 4090. No figure is from a real GPU.

    tools/bench gpu memory --check
    tools/bench gpu offload --check
    tools/bench gpu busy --check
    tools/bench gpu sampling --check
    tools/bench gpu compile --check

`memory` holds a trainer's plan against the peak of its tensors on the simulated GPU. `offload`
trains models in NF4 on cards that cannot hold them, and confirms an audit there. `busy` is the
share of a round in forward and backward passes, for three such GPUs on a gigabit LAN: eager kernels
at assumed speeds, and the host's work as measured on one thread here. It leaves out audits and
snapshots. `sampling` is the time for 128 GRPO rollouts of 512 tokens at 4B. `compile` runs
torch.compile's Inductor on this CPU, and audits it eagerly.
"""

from __future__ import annotations

import gc
import math
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import click

from lab.bench.figures import Figure, print_figures
from lab.bench.report import check_option, median_ratio, time_in_turns
from lab.gpu.meter import Meter
from lab.gpu.plug import plug_in, why_unavailable
from psyche_p2p.common.errors import ExitCode, ResourceError
from psyche_p2p.config import Quantization
from psyche_p2p.model.spec.placement import Placement, estimate_ram_bytes, estimate_transfer_s
from psyche_p2p.model.spec.schema import count_parameters

_FREE_BYTES = 24 * 10**9
_LINK_BYTES_PER_S, _CONSENSUS_S = 110e6, 0.1
_RANK, _LOCAL_STEPS = 8, 32
_PLANNED = (
    *((name, "adamw", _RANK) for name in ("135M", "1B", "8B")),
    *((name, optimizer, 0) for name in ("135M", "1B") for optimizer in ("adamw", "muloco")),
)
_BUSY = (
    ("1B", "adamw", _RANK, {5: 0.0, 16: 0.9}),
    ("8B", "adamw", _RANK, {5: 0.0, 16: 0.9}),
    ("1B", "muloco", 0, {10: 0.0, 32: 0.7}),
)
"""Model, optimizer, LoRA rank, and the least share by a GPU's samples in each step."""
_FUSED_GAIN = 1.5
_ROLLOUTS, _NEW_TOKENS, _MAX_SAMPLING_S = 128, 512, 25.0
_OFFLOADED = (
    ("8B", 6, 16, None),
    ("32B", 12, 32, None),
    ("70B", 12, 64, None),
    ("32B", 24, 32, 0.65),
)
"""Model, the gigabytes of the card and of the host, and the least share of time in kernels."""
_TAKEN_BYTES = 10**9
"""What a card's driver and desktop take of its GiB."""


@click.command(help=__doc__, epilog="Example: tools/bench gpu memory --check")
@click.argument("part", type=click.Choice(("memory", "offload", "busy", "sampling", "compile")))
@click.option("--json", "as_json", is_flag=True, help="Print each figure as a line of JSON.")
@check_option
def bench(part: str, as_json: bool, check: bool) -> ExitCode:
    with TemporaryDirectory() as name:
        if part == "compile":
            figures = _compile(Path(name))
        elif part == "memory":
            figures = _plan(_plug_in(), Path(name))
        elif part == "offload":
            figures = _offload(_plug_in(), Path(name))
        elif part == "sampling":
            figures = _sample(_plug_in(), Path(name))
        else:
            figures = _busy(_plug_in(), Path(name))
        return print_figures(f"gpu.{part}", figures, as_json, check)


def _plug_in() -> Meter:
    if reason := why_unavailable():
        raise ResourceError(reason, "on a real GPU, run psyche-peer doctor --gpu")
    return plug_in("cuda", _FREE_BYTES, has_values=False)


def _compile(folder: Path) -> Iterator[Figure]:
    from lab.trainer.audited_run import (
        SMALLEST_BF16,
        AuditedRun,
        Participant,
        make_config,
        replay_in_turns,
    )
    from psyche_p2p.training.audits.replay import MIN_LIMIT

    model, data = SMALLEST_BF16 | {"max_seq_len": 128}, {"sequence_length": 128}
    run = AuditedRun(folder, make_config("adamw", model=model, data=data), [Participant()] * 2)
    compiled, eager = (trainer.gradients for trainer in run.trainers)
    compiled.compiles = True
    run.play(3)
    yield Figure("is_compiled", compiled.compiles, least=1)
    yield Figure(
        "audit_distance", replay_in_turns(run.audits, run.describe(0)).distance, most=MIN_LIMIT
    )
    batch = run.states[0].read_batch(run.commands[0].batch)
    passes = {
        "eager": partial(eager.compute, 0, batch),
        "compiled": partial(compiled.compute, 0, batch),
    }
    yield Figure(
        "speed", median_ratio(*time_in_turns(passes, 9).values()), "times eager's, on a CPU"
    )


def _plan(meter: Meter, folder: Path) -> Iterator[Figure]:
    from lab.gpu import trace

    for name, optimizer, rank in _PLANNED:
        state = trace.open_traced(trace.make_run(name, optimizer, rank), folder)
        size, steps = state.micro_batch, 1 + (optimizer == "muloco")
        peak = trace.trace_round(state, meter, 2 * size, steps).peak_bytes
        case = f"{name}.{state.base.form.precision.value if state.base else optimizer}"
        how = f"GB (computed), micro-batch {size}"
        if state.recomputes:
            how += ", checkpointed"
        yield Figure(f"{case}.peak", peak / 1e9, how, most=_FREE_BYTES / 1e9)
        yield Figure(f"{case}.plan", state.estimate_memory(size) / peak, "times that", 1.0, 1.2)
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
            f"GB (computed) in {state.base.form.precision.value}, micro-batch {state.micro_batch}, "
            f"{state.count_offloaded_layers()} layers offloaded"
        )
        # Running out of memory raises, and so does a smaller micro-batch than the planned one.
        traced = trace.trace_round(state, meter, state.micro_batch)
        yield Figure(f"{case}.peak", traced.peak_bytes / 1e9, how, most=free_gb)
        exact = trace.trace_round(replace(state, micro_batch=1), meter, 1, 1, Precision.FLOAT32)
        yield Figure(f"{case}.audit", exact.peak_bytes / 1e9, "GB (computed), fp32", most=free_gb)
        ram_gb = estimate_ram_bytes(config, placement) / 1e9
        yield Figure(f"{case}.ram", ram_gb, "GB (computed)", most=host_gb)
        busy = traced.passes_s / traced.seconds
        yield Figure(f"{case}.busy", busy, "(computed)", least_busy or -math.inf)
        # The plan of `run create` predicts the slowdown from this estimate.
        waiting_s = state.micro_batch * estimate_transfer_s(config, placement)
        ratio = (traced.passes_s + waiting_s) / traced.seconds
        yield Figure(f"{case}.planned_time", ratio, "times the traced", 0.85, 1.15)
        del state
        gc.collect()


def _sample(meter: Meter, folder: Path) -> Iterator[Figure]:
    from lab.gpu import trace
    from lab.gpu.sampling import trace_sampling
    from psyche_p2p.runs.lora_defaults import with_quantization

    for quantization in Quantization:
        config = with_quantization(trace.make_run("4B", "adamw", _RANK), quantization)
        with trace.count_nf4_kernels(meter):
            state = trace.open_traced(config, folder)
            traced = trace_sampling(state, meter, _ROLLOUTS, _NEW_TOKENS)
        case = f"4B.{quantization.value}"
        yield Figure(f"{case}.time", traced.seconds, "s (computed)", most=_MAX_SAMPLING_S)
        yield Figure(f"{case}.batches", traced.batches)
        yield Figure(f"{case}.peak", traced.peak_bytes / 1e9, "GB (computed)")
        del state
        gc.collect()


def _busy(meter: Meter, folder: Path) -> Iterator[Figure]:
    from lab.gpu import trace

    for name, optimizer, rank, bounds in _BUSY:
        config, case = trace.make_run(name, optimizer, rank), f"{name}.{optimizer}"
        steps = 1 if optimizer == "adamw" else _LOCAL_STEPS
        compute_round = trace.fit_rounds(trace.open_traced(config, folder), meter, steps)
        gc.collect()
        part = trace.make_run(name, optimizer, num_hidden_layers=1, vocab_size=8192)
        costs = trace.measure_host(config if rank else part, folder)
        host = {stage: cost * count_parameters(config.model) for stage, cost in costs.items()}
        received_s = (trace.PEERS - 1) * (host.pop("bytes") / _LINK_BYTES_PER_S + host["validate"])
        exchange_s = received_s + _CONSENSUS_S + host["apply"]
        yield from (Figure(f"{case}.{stage}", cost, "CPU s") for stage, cost in host.items())
        for samples, least in bounds.items():
            traced = compute_round(samples)
            own_s = traced.seconds - traced.passes_s + host["publish"] + host.get("look ahead", 0)
            yield Figure(f"{case}.{samples}.passes", traced.passes_s, "s (computed)")
            for figure, gain, bound in (("busy", 1.0, least), ("if_fused", _FUSED_GAIN, 0.0)):
                parts_s = traced.passes_s / gain + own_s, exchange_s
                round_s = max(parts_s) if config.optimizer.pipeline_depth else sum(parts_s)
                share = traced.passes_s / gain / round_s
                yield Figure(f"{case}.{samples}.{figure}", share, "(computed)", bound or -math.inf)
