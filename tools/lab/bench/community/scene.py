"""The community's machines and churn, and its job: `llama-100m`, scaled down to train on a CPU."""

from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from lab.text import tokenize_speeches
from psyche_p2p.common.ids import Helper
from psyche_p2p.config import RunConfig, load_run_config
from psyche_p2p.config.load import with_changes
from psyche_p2p.coordinator.state.rules import MAX_AUDITED_STEPS, MAX_STEP_TOKENS
from psyche_p2p.data.load import load_samples, pin_data

SIMULATED_PARAMETERS = 10e6
"""A tenth of the preset's, whose chunks would take hours of CPU time. Passes and transfers shrink
alike, so their ratio is the preset's. Latency and fixed timeouts weigh ten times as much.
"""
_SIZE = SIMULATED_PARAMETERS / 100e6
TOKEN_FACTOR = 6000
"""The number of simulated tokens whose time each real token takes."""
# An RTX 4090's times for the preset, as the simulated GPU (`lab.gpu`) estimates them.
FASTEST_TOKENS_PER_S = 77_000 / _SIZE / TOKEN_FACTOR
FASTEST_STEP_S = 0.026 * _SIZE
START_S = 60.0 * _SIZE
SEQUENCE_LENGTH = 32
LOCAL_STEPS = 4  # half of the preset's, to save CPU time
BATCH_SIZE = 128  # two samples for each local step of sixteen peers
_MAX_ROUND_TOKENS = MAX_AUDITED_STEPS * MAX_STEP_TOKENS // TOKEN_FACTOR
"""The default limit on a round's growth, which applies to the simulated tokens."""
_VOCAB_SIZE = 512
_SMALL = {
    "model.vocab_size": _VOCAB_SIZE,
    "model.hidden_size": 64,
    "model.intermediate_size": 256,
    "model.num_layers": 1,
    "model.num_attention_heads": 2,
    "model.num_key_value_heads": 2,
    "model.max_seq_len": SEQUENCE_LENGTH,
    "data.sequence_length": SEQUENCE_LENGTH,
    "optimizer.local_steps": LOCAL_STEPS,
    "rounds.global_batch_size": BATCH_SIZE,
    "rounds.max_batch_growth": _MAX_ROUND_TOKENS // (BATCH_SIZE * SEQUENCE_LENGTH),
}

Act = Literal["joins", "crashes", "restarts", "sleeps", "wakes", "leaves"]


@dataclass(frozen=True, slots=True)
class Volunteer:
    """One member's machine. All have a downlink of 100 Mbit/s."""

    percent: int
    """The percentage of each feed-forward layer that it trains. Below 100, it is a helper."""
    speed: float
    """Its throughput when it trains that part, relative to the fastest machine's."""
    uplink_mbit: int = 20
    acts: tuple[tuple[float, Act], ...] = ()
    """What it does, each with the share of the token budget at which it does so."""

    @property
    def helper(self) -> Helper | None:
        return Helper(self.percent) if self.percent < 100 else None

    @property
    def joins_mid_run(self) -> bool:
        return any(act == "joins" for _, act in self.acts)


COMMUNITY = (
    Volunteer(100, 1.0, 40),  # the organizer
    Volunteer(100, 0.8),
    Volunteer(100, 0.6, acts=((0.2, "crashes"), (0.3, "restarts"))),
    Volunteer(100, 0.6),
    Volunteer(100, 0.5, 40),
    Volunteer(50, 0.5),
    Volunteer(50, 0.5, acts=((0.1, "joins"),)),
    Volunteer(50, 0.4, 40),
    Volunteer(50, 0.4, acts=((0.7, "leaves"),)),
    Volunteer(50, 0.3),
    Volunteer(50, 0.3),
    Volunteer(25, 0.3, acts=((0.45, "sleeps"), (0.6, "wakes"))),
    Volunteer(25, 0.25, 40),
    Volunteer(25, 0.25, acts=((0.85, "crashes"),)),
    Volunteer(25, 0.2),
    Volunteer(25, 0.2, 8),  # too weak an uplink for a reducer
)
FULL_PEERS = tuple(volunteer for volunteer in COMMUNITY if volunteer.helper is None)


def make_config(tokens: int, rate: float, seed: int, folder: Path) -> RunConfig:
    """Return the run of this budget and learning rate, and write its token file into `folder`."""
    tokenize_speeches(_VOCAB_SIZE, folder)
    changes = {
        "run.seed": seed,
        "run.total_tokens": tokens,
        "data.shuffle_seed": seed,
        "data.files": (f"speeches-{_VOCAB_SIZE}.bin",),
        "schedule.learning_rate": rate,
        "schedule.warmup_tokens": tokens // 50,
    }
    preset = load_run_config(Path("llama-100m"))
    config = with_changes(preset, {**_SMALL, **changes})
    return pin_data(config, load_samples(config, folder))
