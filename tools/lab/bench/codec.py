"""Measure an update's size, and the host's time for it in nanoseconds a trained parameter.

    tools/bench codec --check
    tools/bench codec --config nano --lora-rank 8 --bits 2

`quantize` runs on the trainer's device, here one CPU thread. `apply` decodes all peers' updates,
takes their mean and the optimizer's step; `hash` computes the roots after it. Updates are noise.
"""

from __future__ import annotations

from pathlib import Path

import click
import torch

from lab.bench.report import check_bounds, check_option, report, time_in_turns
from lab.localnet.options import config_option
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.config import LoRAConfig, ModelConfig, OptimizerConfig, load_run_config
from psyche_p2p.model.spec.schema import count_parameters, parameter_shapes
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.optim.aggregation import PeerUpdate, WeightedMean, list_stripes
from psyche_p2p.optim.optimizer import Step
from psyche_p2p.optim.replica import Replica
from psyche_p2p.training.quantizing import quantize_update

_PEERS, _MAX_APPLY_NS, _UNBOUNDED = 3, 10.0, 1e9


@click.command(help=__doc__, epilog="Example: tools/bench codec --check")
@config_option("nanogpt-20m")
@click.option("--lora-rank", default=0, help="Train adapters of this rank: many small tensors.")
@click.option("--bits", multiple=True, type=click.IntRange(1, 8), default=(1, 2, 4, 8))
@click.option("--repeats", default=5, show_default=True)
@check_option
def bench(path: Path, lora_rank: int, bits: tuple[int, ...], repeats: int, check: bool) -> ExitCode:
    torch.set_num_threads(1)
    model = load_run_config(path).model
    if lora_rank:
        model = model.model_copy(update={"lora": LoRAConfig(rank=lora_rank), "max_tier": 0})
    is_met = {f"{each} bits": _measure(model, each, repeats) <= _MAX_APPLY_NS for each in bits}
    return check_bounds(is_met, check)


def _measure(model: ModelConfig, bits: int, repeats: int) -> float:
    """Report all figures at one size, and return the time to apply a round with AdamW."""
    stripes, count = list_stripes(model), count_parameters(model)
    update = {name: torch.randn(shape) for name, shape in parameter_shapes(model).items()}
    parts = quantize_update(update, stripes, UNIVERSAL, bits, _UNBOUNDED)
    encoded = [part.encode() for part in parts]
    sent = PeerUpdate(UNIVERSAL, dict(enumerate(encoded)))
    replica = Replica(OptimizerConfig(name="adamw"), model, UNIVERSAL)

    def apply() -> None:
        mean = WeightedMean(model, [sent] * _PEERS)
        replica.step(((stripe, mean.compute(stripe, UNIVERSAL)) for stripe in stripes), Step(1e-3))

    stages = {
        "quantize": lambda: quantize_update(update, stripes, UNIVERSAL, bits, _UNBOUNDED),
        "encode": lambda: [part.encode() for part in parts],
        "validate": lambda: [sent.decode(stripe).compute_squared_norm() for stripe in stripes],
        "apply": apply,
        "hash": replica.compute_roots,
    }
    times_ns = {
        name: 1e9 * min(runs) / count for name, runs in time_in_turns(stages, repeats).items()
    }
    report("codec.size", round(8 * sum(map(len, encoded)) / count, 2), "bits", bits=bits)
    for name, time_ns in times_ns.items():
        report(f"codec.{name}", round(time_ns, 1), "ns", bits=bits, peers=_PEERS, parameters=count)
    return times_ns["apply"]
