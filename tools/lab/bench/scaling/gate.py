"""Check that more peers train better, and that requantizing their sum costs no loss.

Peers train a byte-level model of 0.85M parameters on the State of the Union addresses, in one
process, with updates one round late. Each has the same batch however many they are. Dense Muon
trains on all their batches together, without delay.

One seed takes about 90 CPU minutes. DIRECTORY keeps results and checkpoints, so the command
resumes where it was stopped, and several processes can share the work.
"""

from __future__ import annotations

import fcntl
import json
import statistics
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, astuple, dataclass, replace
from itertools import product
from pathlib import Path
from typing import Any

import click
import torch

from lab import simulate_training as training
from lab.bench.report import report
from lab.mixed import setting as corpus
from psyche_p2p.cli.options import PATH
from psyche_p2p.config import OptimizerConfig, ScheduleConfig
from psyche_p2p.errors import LocalError

MAX_COST_NATS, MAX_SUM_BITS = 0.01, 1.3
METHODS = ("exact", "sharded", "dense")
_GROUP_SIZE = 4
_MOST_PEERS = 32
"""Batches are reserved for so many, so that a peer gets the same data in every arm."""
_LARGE = {"hidden_size": 512, "intermediate_size": 2048, "num_layers": 6}
_CHECKPOINT_STEPS = 40
_RESULTS = "results.jsonl"


@dataclass(frozen=True, slots=True, order=True)
class Arm:
    """One training run."""

    method: str
    peers: int
    local_steps: int
    seed: int
    steps: int
    batch_size: int
    learning_rate: float
    is_large: bool = False

    @property
    def is_distinct(self) -> bool:
        """False if another arm does the same: one group sums exactly, and dense has no rounds."""
        if self.method == "sharded":
            return self.peers >= 2 * _GROUP_SIZE
        return self.method == "exact" or self.local_steps == 1


Results = Mapping[Arm, Mapping[str, float]]


def make_setting(arm: Arm, folder: Path) -> training.Setting:
    model, data, _ = training.load_run(None, None, is_micro=False)
    text = corpus.Setting((), "", 0.0, 0, corpus.write_corpus(folder))
    return training.Setting(
        model=model.model_copy(update={"max_tier": 0} | (_LARGE if arm.is_large else {})),
        data=data,
        samples=text.load_samples(),
        optimizer=OptimizerConfig(local_steps=arm.local_steps),
        schedule=ScheduleConfig(
            kind="cosine",
            learning_rate=arm.learning_rate,
            warmup_tokens=max(1, arm.steps // arm.local_steps // 16),
        ),
        tiers=(0,) * arm.peers,
        steps=arm.steps,
        delay=1,
        seed=arm.seed,
        samples_per_step=arm.batch_size,
        groups=arm.peers // _GROUP_SIZE if arm.method == "sharded" else 1,
        heldout_samples=512,
        batches_a_step=_MOST_PEERS,
        aggregates_once=True,
    )


def train(setting: training.Setting, checkpoint: Path) -> dict[str, Any]:
    """Train the peers, from the checkpoint if there is one."""
    simulation, first = training.start(setting), 0
    if checkpoint.exists():
        saved = torch.load(checkpoint, weights_only=False)
        first, simulation.peers, simulation.pending, simulation.sum_bytes = saved
    for index in range(first, setting.rounds):
        training.run_round(simulation, index)
        if (index + 1) * setting.optimizer.local_steps % _CHECKPOINT_STEPS == 0:
            saved = index + 1, simulation.peers, simulation.pending, simulation.sum_bytes
            torch.save(saved, written := checkpoint.with_suffix(".tmp"))
            written.replace(checkpoint)
    return training.finish(simulation)


def run_arm(arm: Arm, directory: Path) -> None:
    """Train an arm and record its result, unless it has one or another process is at it."""
    (folder := directory / "-".join(map(str, astuple(arm)))).mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return
        if arm in read_results(directory):
            return
        setting, began_s = make_setting(arm, folder), time.process_time()
        if arm.method == "dense":
            outcome = training.train_dense(setting, "muon", range(setting.rounds))
        else:
            outcome = train(setting, folder / "checkpoint.pt")
        result = {
            "arm": asdict(arm),
            "loss": outcome["heldout"]["tier0"],
            "update_bits": outcome.get("bits_per_parameter", 0),
            "sum_bits": outcome.get("sum_bits_per_parameter", 0),
            "excluded": sum(outcome.get("excluded_rounds", ())),
            "cpu_s": round(time.process_time() - began_s),
        }
        with (directory / _RESULTS).open("a") as file:
            file.write(json.dumps(result) + "\n")
        for path in folder.iterdir():
            path.unlink()


def read_results(directory: Path) -> Results:
    path = directory / _RESULTS
    lines = map(json.loads, path.read_text().splitlines() if path.exists() else ())
    return {Arm(**line.pop("arm")): line for line in lines}


def compare(results: Results) -> Iterator[tuple[str, Arm, Arm]]:
    """Yield the pairs of finished arms of one seed whose difference is a figure."""
    for arm in sorted(results):
        if arm.method == "sharded":
            others = {"requantization": replace(arm, method="exact")}
        elif arm.method == "exact":
            others = {"behind_dense": replace(arm, method="dense", local_steps=1)}
            alike = (other for other in results if replace(other, peers=arm.peers) == arm)
            if fewer := [other for other in alike if other.peers < arm.peers]:
                others["more_peers"] = max(fewer)
        else:
            continue
        yield from ((name, arm, other) for name, other in others.items() if other in results)


def judge(results: Results) -> Iterator[str]:
    """Report every loss and the mean differences, and yield the missed bars."""
    for arm, result in sorted(results.items()):
        report("gate.loss", result["loss"], "nats", **asdict(arm))
        if result.get("sum_bits", 0) > MAX_SUM_BITS:
            yield f"the sum of {arm.peers} peers has {result['sum_bits']} bits"
    differences = defaultdict(list)
    for name, arm, other in compare(results):
        key = name, arm.peers, other.peers, arm.local_steps
        differences[key].append(round(results[arm]["loss"] - results[other]["loss"], 4))
    for (name, peers, fewer, steps), values in sorted(differences.items()):
        mean = round(statistics.mean(values), 4)
        details = {"peers": peers, "against": fewer, "local_steps": steps, "seeds": values}
        report(f"gate.{name}", mean, "nats", **details)
        if name == "requantization" and mean > MAX_COST_NATS:
            yield f"requantizing costs {peers} peers {mean} nats at H = {steps}"
        if name == "more_peers" and mean >= 0:
            yield f"{peers} peers end {mean} nats above {fewer} at H = {steps}"


@click.command(help=__doc__, epilog="Example: tools/bench gate /var/tmp/gate --seed 0 --check")
@click.argument("directory", type=PATH)
@click.option("--seed", "seeds", multiple=True, default=(0, 1, 2), show_default=True)
@click.option("--method", "methods", multiple=True, type=click.Choice(METHODS), default=METHODS)
@click.option(
    "--peers",
    multiple=True,
    type=click.IntRange(1, _MOST_PEERS),
    default=(3, 8, 32),
    show_default=True,
)
@click.option(
    "--local-steps", multiple=True, type=click.IntRange(1), default=(1, 8), show_default=True
)
@click.option("--steps", type=click.IntRange(8), default=400, show_default=True)
@click.option("--batch-size", type=click.IntRange(1), default=2, show_default=True)
@click.option("--learning-rate", type=click.FloatRange(0), default=0.012, show_default=True)
@click.option("--large", "is_large", is_flag=True, help="25M parameters, at 30 times the CPU time.")
@click.option("--no-training", is_flag=True, help="Only report the arms that are finished.")
@click.option("--check", is_flag=True, help="Fail if a bar is missed or an arm is unfinished.")
def bench(
    directory: Path,
    seeds: Sequence[int],
    methods: Sequence[str],
    peers: Sequence[int],
    local_steps: Sequence[int],
    no_training: bool,
    check: bool,
    **recipe: Any,
) -> None:
    torch.set_num_threads(1)
    drawn = product(seeds, peers, methods, local_steps)
    every = (Arm(method, count, steps, seed, **recipe) for seed, count, method, steps in drawn)
    arms = [arm for arm in every if arm.is_distinct]
    for arm in () if no_training else arms:
        run_arm(arm, directory)
    results = {arm: result for arm, result in read_results(directory).items() if arm in arms}
    misses = list(judge(results))
    if len(results) < len(arms):
        misses.append(f"{len(arms) - len(results)} of {len(arms)} arms are unfinished")
    if check and misses:
        raise LocalError("; ".join(misses), f"see {directory / _RESULTS}")
