"""Models, settings and result types shared by the GPU checks."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import zip_longest
from pathlib import Path
from typing import Literal, TypeAlias

import torch
from torch import Tensor

from psyche_p2p.config import (
    DataConfig,
    ModelConfig,
    OptimizerConfig,
    RoundsConfig,
    RunConfig,
    RunSection,
    canonical_bytes,
    load_run_config,
)
from psyche_p2p.coordinator.state.schedule import learning_rate_to_bits
from psyche_p2p.identity import Identity
from psyche_p2p.ids import BatchInterval, Tier
from psyche_p2p.member.inputs import Roots
from psyche_p2p.model.spec.memory import estimate_bytes
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.training.devices.memory import available_bytes
from psyche_p2p.training.ipc.messages import Setup
from psyche_p2p.training.state import TrainingState, open_training_state

OptimizerName: TypeAlias = Literal["adamw", "muloco"]
CPU = torch.device("cpu")
RATE_BITS = learning_rate_to_bits(6e-3)
TINY = ModelConfig(
    vocab_size=256,
    hidden_size=32,
    intermediate_size=128,
    num_layers=1,
    num_attention_heads=2,
    num_key_value_heads=2,
    max_seq_len=32,
    max_tier=2,
)
"""A model for testing the checks themselves."""
SMALL = TINY.model_copy(
    update={"hidden_size": 128, "intermediate_size": 512, "num_layers": 4, "max_seq_len": 128}
)
"""1.1M parameters: all machines compute it in float32."""
_LARGE = ModelConfig(
    vocab_size=128_256,
    hidden_size=2048,
    intermediate_size=8192,
    num_layers=16,
    num_attention_heads=32,
    num_key_value_heads=8,
    max_seq_len=2048,
    max_tier=2,
    tie_word_embeddings=True,
)
"""Llama 3.2 1B's shape."""
_LARGE_SAMPLES = 16
_STORE_BYTES = 1 << 40
_FILLED = 0.75
"""Fraction of memory that the large model may fill by our estimate, which may be off."""
_HOST_BYTES = 32
"""Host bytes per parameter: the replicated state, a snapshot of it and eight updates."""


@dataclass(frozen=True, slots=True)
class Finding:
    """One line of the report."""

    name: str
    value: float | str
    unit: str = ""
    is_kept: bool | None = None
    """True if a guarantee held, False if it did not, None for a plain measurement."""


Emit: TypeAlias = Callable[[Finding | str], None]
"""Callback for findings and progress messages."""


@dataclass(frozen=True, slots=True)
class Setting:
    """The arguments of a check."""

    device: str
    folder: Path
    """Directory of the blob stores."""
    is_tiny: bool
    run_file: Path | None
    """Run file of the model to measure; None for the default large model."""
    trainer: tuple[str, ...]
    """The command of one trainer on the device."""


def make_run(
    model: ModelConfig, samples: int, *, length: int = 0, optimizer: OptimizerName = "muloco"
) -> RunConfig:
    """Configure a run on the built-in corpus, without pipelining."""
    return RunConfig(
        run=RunSection(name="gpu-check", total_tokens=10**9),
        rounds=RoundsConfig(global_batch_size_start=samples, global_batch_size_end=samples),
        model=model,
        data=DataConfig(sequence_length=length or model.max_seq_len),
        optimizer=OptimizerConfig(name=optimizer, overlap=False),
    )


def make_setup(
    setting: Setting,
    config: RunConfig,
    tier: int,
    device: str,
    *,
    number: int = 0,
    threads: int = 1,
) -> Setup:
    """Build the `Setup` of trainer `number`. Small models gain nothing from more threads."""
    return Setup(
        config=canonical_bytes(config).decode(),
        store=str(setting.folder),
        store_bytes=_STORE_BYTES,
        peer=Identity.from_seed(bytes([number]) * 32).peer_id,
        tier=tier,
        device=device,
        threads=threads,
    )


def open_large_run(setting: Setting, emit: Emit) -> TrainingState:
    """Open the model to time: the requested one, or the largest that fits."""
    device = torch.device(setting.device)
    if setting.run_file is not None:
        requested = load_run_config(setting.run_file)
        length, optimizer = requested.data.sequence_length, requested.optimizer.name
        config = make_run(requested.model, _LARGE_SAMPLES, length=length, optimizer=optimizer)
    else:
        config = make_run(TINY, 2) if setting.is_tiny else _find_fitting(device)
    emit("initializing weights")
    threads = 1 if setting.is_tiny else 0  # 0 for as many as a peer's trainer takes
    state = open_training_state(make_setup(setting, config, 0, setting.device, threads=threads))
    name = torch.cuda.get_device_name(device) if device.type == "cuda" else device.type
    millions = round(_count_parameters(config) / 1e6, 2)
    emit(Finding("model", millions, f"million parameters on {name}"))
    return state


def _find_fitting(device: torch.device) -> RunConfig:
    """Halve the large model's depth until it fits."""
    layers = _LARGE.num_layers
    while True:
        model = _LARGE.model_copy(update={"num_layers": layers})
        config = make_run(model, _LARGE_SAMPLES)
        if layers == 1 or _fits(config, device):
            return config
        layers //= 2


def _fits(config: RunConfig, device: torch.device) -> bool:
    own = estimate_bytes(config, Tier(0), 1, device)
    host = _count_parameters(config) * _HOST_BYTES
    return own < _FILLED * available_bytes(device) and host < _FILLED * available_bytes(CPU)


def _count_parameters(config: RunConfig) -> int:
    return count_parameters(config.model)


def load_batch(state: TrainingState) -> Tensor:
    """Load one round's samples onto the device."""
    batch = BatchInterval(0, state.config.rounds.global_batch_size_start)
    return torch.as_tensor(state.samples.train_samples(batch)).to(state.device)


def have_same_roots(roots: Sequence[Roots]) -> bool:
    """Return True if peers agree on every shared tier; roots start at the smallest tier."""
    return all(len({*tier} - {None}) == 1 for tier in zip_longest(*roots))


def wait_for(device: torch.device) -> None:
    """Synchronize with the device."""
    if device.type != "cpu":
        torch.accelerator.synchronize(device)
