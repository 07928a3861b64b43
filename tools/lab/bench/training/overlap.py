"""Compare MuLoCo with overlap and with waiting, at equal estimated time.

Sixteen peers train a Llama of 29k parameters on the State of the Union addresses, in one process,
with the package's model, optimizer and codec. The losses are measured, and the times are estimated:
the run is as long as 353 exchanges, as `fineweb-600m` is at 20 Mbit/s, and audits take 5% of it.

With overlap, half of a round's eight steps are early. The waiting run has the best of three sizes
of round, on the same seeds. Figures are the mean of two seeds. The settings of both sides were
chosen on seeds 1 and 2.

This takes about 8 CPU minutes. --quick trains for an eighth of the time, on one seed, and has no
bound: so few rounds suffer more from staleness.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean

import click
import torch

from lab.bench.figures import Figure, Result, print_figures, remember, shared_options
from lab.bench.network import bench_folder
from lab.bench.speedup.contest import make_config
from lab.simulate_training import Setting, Simulation
from lab.text import make_samples, tokenize_speeches
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.config import ModelConfig
from psyche_p2p.config.optimizers import COARSE_BITS

_LENGTH = 32
_MODEL = ModelConfig(
    vocab_size=256,
    hidden_size=32,
    intermediate_size=64,
    num_layers=2,
    num_attention_heads=2,
    num_key_value_heads=2,
    max_seq_len=_LENGTH,
    tie_word_embeddings=True,
    max_tier=0,
)
_PEERS = 16
_GROUPS = 4
_LOCAL_STEPS = 8
_AUDIT_FRACTION = 0.05
# Times are in units of one sample's forward and backward pass.
_RUN_TIME = 3718
_EXCHANGE_TIME = _RUN_TIME / 353
_QUICK_DIVISOR = 8
_SEEDS = 2
_HELDOUT_SAMPLES = 1024
_LEAST_GAIN = 0.03


@dataclass(frozen=True, slots=True)
class Arm:
    """One way to spend the run's time."""

    name: str
    batch: int
    """Each peer's samples in a round."""
    learning_rate: float
    early_steps: int = 0

    @property
    def round_time(self) -> float:
        """The time of a round. Early steps and audits fill the wait for the exchange."""
        late = self.batch * (1 - self.early_steps / _LOCAL_STEPS)
        return max(late + _EXCHANGE_TIME, self.batch / (1 - _AUDIT_FRACTION))


OVERLAP = Arm("overlap", batch=19, learning_rate=0.018, early_steps=4)
WAITING = (
    Arm("waiting24", batch=24, learning_rate=0.03),
    Arm("waiting32", batch=32, learning_rate=0.032),
    Arm("waiting40", batch=40, learning_rate=0.034),
)


def train(folder: Path, arm: Arm, run_time: int, seed: int) -> float:
    """Return the held-out loss after as many rounds as fit the time."""
    rounds = int(run_time / arm.round_time)

    def compute() -> Result:
        changes = {
            "optimizer.local_steps": _LOCAL_STEPS,
            "optimizer.bits": COARSE_BITS,
            "schedule.kind": "linear",
            "schedule.final_ratio": 0.0,
            "schedule.learning_rate": arm.learning_rate,
        }
        config = make_config(_MODEL, _LENGTH, rounds * _PEERS * arm.batch, seed, changes)
        tokens = tokenize_speeches(_MODEL.vocab_size, folder, has_all_bytes=False)
        samples = make_samples(tokens, config.data)
        batches = (arm.batch,) * _PEERS
        setting = Setting(config, samples, batches, groups=_GROUPS, early_steps=arm.early_steps)
        return {"loss": setting.measure(Simulation(setting).run(), _HELDOUT_SAMPLES)[0]}

    return remember(folder, f"overlap-{arm.name}-{rounds}-{seed}", compute)["loss"]


def compare(folder: Path, run_time: int, seeds: Sequence[int]) -> Iterator[Figure]:
    """Yield each arm's loss, and how far overlap ends below the best waiting run."""
    losses = {}
    for arm in (OVERLAP, *WAITING):
        losses[arm] = fmean(train(folder, arm, run_time, seed) for seed in seeds)
        yield Figure(f"{arm.name}.loss", losses[arm], "nats")
    gain = min(losses[arm] for arm in WAITING) - losses[OVERLAP]
    if run_time == _RUN_TIME:
        yield Figure("gain", gain, "nats", least=_LEAST_GAIN)
    else:
        yield Figure("gain", gain, "nats")


@click.command(help=__doc__, epilog="Example: tools/bench overlap --quick")
@click.option(
    "--seed", type=click.IntRange(0), default=3, show_default=True, help="The first of two seeds."
)
@shared_options
def bench(seed: int, quick: bool, keep: Path | None, as_json: bool, check: bool) -> ExitCode:
    torch.set_num_threads(1)
    run_time = _RUN_TIME // _QUICK_DIVISOR if quick else _RUN_TIME
    seeds = range(seed, seed + (1 if quick else _SEEDS))
    with bench_folder(keep) as folder:
        return print_figures("overlap", compare(folder, run_time, seeds), as_json, check)
