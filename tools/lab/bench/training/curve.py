"""Check pre-training loss curves in one process, with the real optimizer, codec and aggregation.

\b
short       a single peer on the nano preset, with --tokens 6200
crowd       16 peers with one sample each, on one layer of the small preset
vocabulary  two peers, with untied embeddings for 16,384 tokens
nano        a single peer on the nano preset, compared with a stored curve
small       a single peer on the first 20 rounds of the small preset

Without a CASE, all cases run, which takes ten minutes. The figure `leap` is the largest loss spike:
the rise of a round's training loss above its lowest earlier value. Use --record after a change that
is meant to move nano's curve, and explain why in the commit message.
"""

import json
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from pathlib import Path
from typing import Any

import click
import torch

from lab.bench.figures import Figure, print_figures, seed_option
from lab.bench.network import bench_folder
from lab.bench.report import check_option
from lab.localnet.outcome import MAX_LEAP, measure_leap
from lab.simulate_training import Setting, Simulation
from lab.text import make_samples, tokenize_speeches
from psyche_p2p.cli.options import changes_option
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.config import load_run_config
from psyche_p2p.config.load import parse_changes, with_changes
from psyche_p2p.data.builtin import load_builtin_samples

STORED = Path(__file__).parent / "nano-curve.json"
_TOLERANCE = 0.02
_FAST_LINK_BITS = 4
"""What the planner gives a run whose links keep up."""


@dataclass(frozen=True, slots=True)
class Case:
    """A preset, and how it is trained."""

    preset: str
    peers: int = 1
    changes: Mapping[str, Any] = field(default_factory=dict)
    stop_after: int | None = None
    """The rounds to train, if not all. The schedule stays that of the whole run."""
    max_loss: float = math.inf


_SHORT = {"run.total_tokens": 6144, "schedule.warmup_tokens": 1536}
"""What `run create` makes of --tokens 6200: four rounds, one of them warm-up."""
_CROWD = {
    "model.num_layers": 1,
    "data.sequence_length": 64,
    "rounds.global_batch_size": 16,
    "optimizer.local_steps": 1,
    "optimizer.bits": 2,
    "run.total_tokens": 22 * 16 * 64,
    "schedule.warmup_tokens": 5 * 16 * 64,
}
_VOCABULARY = {
    "model.vocab_size": 16384,
    "model.hidden_size": 64,
    "model.intermediate_size": 256,
    "model.num_layers": 2,
    "model.num_attention_heads": 2,
    "model.num_key_value_heads": 2,
    "data.sequence_length": 64,
    "rounds.global_batch_size": 32,
    "run.total_tokens": 16 * 32 * 64,
    "schedule.warmup_tokens": 2 * 32 * 64,
    "schedule.learning_rate": 0.016,  # the preset's rate times width
}
CASES = {
    "short": Case("nano", changes=_SHORT, max_loss=4.0),
    "crowd": Case("small", peers=16, changes=_CROWD),
    "vocabulary": Case("nanogpt-20m", peers=2, changes=_VOCABULARY),
    "nano": Case("nano", max_loss=1.55),
    "small": Case("small", stop_after=20),
}


def load_curve() -> list[float]:
    """Return the stored training loss of each of nano's rounds."""
    return list(json.loads(STORED.read_text()))


def make_setting(case: Case, seed: int = 0) -> Setting:
    """Return a case's run. Seed 0 is the preset's own."""
    changes = {"optimizer.bits": _FAST_LINK_BITS, "run.seed": seed, "data.shuffle_seed": seed}
    config = with_changes(load_run_config(Path(case.preset)), {**changes, **case.changes})
    if config.data.provider == "builtin":
        samples = load_builtin_samples(config.data)
    else:
        with bench_folder(None) as folder:
            samples = make_samples(tokenize_speeches(config.model.vocab_size, folder), config.data)
    share = config.rounds.global_batch_size // case.peers
    return Setting(config, samples, (share,) * case.peers)


def distance(losses: Sequence[float], curve: Sequence[float]) -> float:
    """Return the largest difference between the curves' means over ten rounds."""
    return max(
        abs(sum(losses[i : i + 10]) - sum(curve[i : i + 10])) / 10
        for i in range(0, len(losses), 10)
    )


def measure_case(name: str, case: Case, seed: int, *, record: bool = False) -> Iterator[Figure]:
    """Train a case, and yield its figures with their bounds."""
    setting = make_setting(case, seed)
    simulation = Simulation(setting)
    losses = [round(loss, 5) for loss in islice(simulation.train_rounds(), case.stop_after)]
    heldout = setting.measure(simulation.load_full_model())[0]
    yield Figure(f"{name}.leap", measure_leap(losses), "nats", most=MAX_LEAP)
    yield Figure(f"{name}.loss", heldout, "nats", most=min(case.max_loss, losses[0]))
    if case == CASES["nano"] and seed == 0:
        if record:
            STORED.write_text(json.dumps(losses) + "\n")
        yield Figure(f"{name}.distance", distance(losses, load_curve()), "nats", most=_TOLERANCE)


@click.command(help=__doc__, epilog="Example: tools/bench curve short nano --check")
@click.argument("names", metavar="[CASE]...", nargs=-1, type=click.Choice(list(CASES)))
@seed_option
@changes_option
@click.option("--record", is_flag=True, help="Replace nano's stored curve.")
@click.option("--json", "as_json", is_flag=True, help="Print each figure as a line of JSON.")
@check_option
def bench(
    names: Sequence[str],
    seed: int,
    changes: tuple[str, ...],
    record: bool,
    as_json: bool,
    check: bool,
) -> ExitCode:
    names = names or list(CASES)
    if record and (seed or changes or "nano" not in names):
        raise click.UsageError("--record needs the case nano, without --seed and --set")
    torch.set_num_threads(1)

    def measure() -> Iterator[Figure]:
        for name in names:
            case = replace(CASES[name], changes={**CASES[name].changes, **parse_changes(changes)})
            yield from measure_case(name, case, seed, record=record)

    return print_figures("curve", measure(), as_json, check)
