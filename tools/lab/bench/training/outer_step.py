"""Compare the outer step's constants with others, on any run.

Peers are the shipped trainers, in one process, with updates one round late. Each variant trains on
the same samples and reports its held-out loss. RUN is a run file, with its tokens and weights
beside it as `psyche-peer run create` leaves them, or a built-in name such as nano.
"""

from __future__ import annotations

import gc
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from unittest.mock import patch

import click
import torch

from lab.bench.report import report
from lab.localnet.options import parse_tiers
from lab.localnet.plan import Plan, make_run_config
from lab.trainer.commands import make_train
from psyche_p2p.cli.options import PATH, changes_option
from psyche_p2p.codec import SignUpdate
from psyche_p2p.config import RunConfig, canonical_bytes, load_run_config
from psyche_p2p.coordinator.state.schedule import compute_learning_rate, learning_rate_to_bits
from psyche_p2p.ids import BatchInterval
from psyche_p2p.node.options import BASE_FOLDER, CHECKPOINT_FOLDER, TOKENS_FOLDER
from psyche_p2p.optim import aggregation, optimizer
from psyche_p2p.optim.aggregation import Contribution
from psyche_p2p.train.ipc.messages import Evaluate, Setup
from psyche_p2p.train.state import open_training_state
from psyche_p2p.train.trainer import Trainer

_BESIDE = {"data_dir": TOKENS_FOLDER, "checkpoint": CHECKPOINT_FOLDER, "base": BASE_FOLDER}


@dataclass(frozen=True, slots=True)
class Variant:
    """Constants of the outer step."""

    momentum: float = optimizer.OUTER_MOMENTUM
    gain_exponent: float = 1 / 3
    step_scale: float = 1.0
    """A factor on the run's `sign_step_scale`."""


VARIANTS = {
    "shipped": Variant(),
    "momentum-0": Variant(momentum=0.0),
    "momentum-0.7": Variant(momentum=0.7),
    "gain-0": Variant(gain_exponent=0.0),
    "gain-2/3": Variant(gain_exponent=2 / 3),
    "step-x2": Variant(step_scale=2.0),
}


@click.command(help=__doc__, epilog="Example: tools/bench outer-step nano --tiers 0,1,1")
@click.argument("run", type=PATH)
@click.option("--variant", "names", multiple=True, type=click.Choice(list(VARIANTS)))
@click.option("--tiers", default="0,0,0", show_default=True, callback=parse_tiers)
@click.option("--rounds", type=click.IntRange(2), default=32, show_default=True)
@click.option("--local-steps", type=click.IntRange(2), default=8, show_default=True)
@click.option("--batch-size", type=click.IntRange(1), default=4, show_default=True)
@click.option("--heldout-samples", type=click.IntRange(1), default=64, show_default=True)
@click.option("--seed", default=0, show_default=True)
@changes_option
def bench(
    run: Path,
    names: tuple[str, ...],
    tiers: tuple[int, ...],
    rounds: int,
    local_steps: int,
    batch_size: int,
    heldout_samples: int,
    seed: int,
    changes: tuple[str, ...],
) -> None:
    beside = {
        option: str(run.parent / name) if option == "base" else run.parent / name
        for option, name in _BESIDE.items()
        if run.is_file() and (run.parent / name).exists()
    }
    plan = Plan(tiers, seed=seed, data_dir=run.parent / TOKENS_FOLDER if beside else None)
    base = load_run_config(run)
    for name in names or VARIANTS:
        variant = VARIANTS[name]
        keys = {
            "optimizer.local_steps": local_steps,
            "optimizer.sign_step_scale": base.optimizer.sign_step_scale * variant.step_scale,
            "rounds.global_batch_size_start": len(tiers) * local_steps * batch_size,
            "rounds.global_batch_size_end": len(tiers) * local_steps * batch_size,
            "data.shuffle_seed": seed,
        }
        own = [f"{key}={value}" for key, value in keys.items()]
        config = make_run_config(base, plan, rounds, (*own, *changes))
        with tempfile.TemporaryDirectory() as store:
            setup = Setup(
                canonical_bytes(config).decode(), store, 1 << 30, "", 0, device="cpu", threads=1
            )
            setups = [replace(setup, tier=tier, **beside) for tier in tiers]  # type: ignore[arg-type]
            before, after = _train(config, setups, variant, heldout_samples)
        report("outer_step.loss", round(after, 4), "nats", variant=name, before=round(before, 4))
        gc.collect()


def _train(
    config: RunConfig, setups: Sequence[Setup], variant: Variant, heldout_samples: int
) -> tuple[float, float]:
    """Return the first peer's held-out loss before and after the run."""
    states = [open_training_state(setup) for setup in setups]
    trainers = [Trainer(state, lambda _: None) for state in states]
    total, size = config.run.total_tokens, config.rounds.global_batch_size_start // len(states)
    before = trainers[0].evaluate(Evaluate(heldout_samples)).losses[0]
    pending: list[tuple[int, list[Contribution[SignUpdate]], float]] = []
    starts = range(0, total, config.round_tokens)
    with (
        patch.object(optimizer, "OUTER_MOMENTUM", variant.momentum),
        patch.object(aggregation, "compute_gain", lambda _: len(states) ** variant.gain_exponent),
    ):
        for index, start in enumerate(starts):
            rate = compute_learning_rate(config.schedule, total, range(start, start + starts.step))
            updates = []
            for number, (state, trainer) in enumerate(zip(states, trainers, strict=True)):
                first = (index * len(states) + number) * size
                command = make_train(index, first, first + size, learning_rate_to_bits(rate))
                samples_bt = state.samples.train_samples(BatchInterval(first, first + size))
                trainer.take_steps(torch.from_numpy(samples_bt), command)
                signs = state.optimizer.make_update(index)
                updates.append(Contribution(state.tier, signs, weight=size))
            pending.append((index, updates, float(rate)))
            while len(pending) > (start != starts[-1]):
                closed = pending.pop(0)
                for state in states:
                    state.optimizer.apply(*closed)
    return before, trainers[0].evaluate(Evaluate(heldout_samples)).losses[0]
