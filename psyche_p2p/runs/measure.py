"""Measure a new run's model on this machine, by letting a real trainer work on a few samples."""

from __future__ import annotations

import time
from bisect import bisect_right
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TypeVar

import torch

from psyche_p2p.blobs import BlobStore
from psyche_p2p.config import ModelConfig, RunConfig
from psyche_p2p.config.schema import MAX_BLOB_BYTES
from psyche_p2p.coordinator.state.schedule import learning_rate_to_bits
from psyche_p2p.data.samples import SampleSource
from psyche_p2p.identity import Identity
from psyche_p2p.model.checkpoint.pretrained import take_first_layers, with_first_layers
from psyche_p2p.model.checkpoint.reader import Checkpoint
from psyche_p2p.model.nn.lora import adapted_model
from psyche_p2p.model.nn.transformer import Transformer, initial_state, model_from_state
from psyche_p2p.model.spec.lora import without_adapter
from psyche_p2p.model.spec.schema import count_parameters
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.optim.optimizer import SignMuon
from psyche_p2p.runs.progress import Progress
from psyche_p2p.train.devices.memory import (
    available_bytes,
    choose_base_form,
    estimate_bytes,
    largest_micro_batch,
)
from psyche_p2p.train.devices.select import choose_device, set_threads
from psyche_p2p.train.ipc.messages import Apply, Evaluate, Save, Train
from psyche_p2p.train.state import TrainingState
from psyche_p2p.train.trainer import Trainer

_MAX_PARAMETERS = 200_000_000
"""A larger model is measured on its first layers, and the times are scaled up."""
_EVALUATED_TOKENS = 2048
_MAX_ROUNDS, _ENOUGH_S = 3, 3.0
"""The first round also allocates memory, so a short one is repeated."""
_Result = TypeVar("_Result")


@dataclass(frozen=True, slots=True)
class Measurement:
    """The seconds that a trainer of the full model needs on this machine, and the initial loss."""

    device: str
    load_s: float
    sample_s: float
    """The forward and backward pass of one sample."""
    step_s: float
    """One local step, with its share of encoding the update."""
    apply_s: float
    evaluate_s: float
    """One held-out sample, at every tier."""
    save_s: float
    loss: float | None = None
    """The held-out loss before training; None if only the first layers were measured."""
    evaluated_samples: int = 0


def measure_model(
    config: RunConfig, samples: SampleSource, base: Checkpoint | None, progress: Progress
) -> Measurement:
    """Time a trainer with the device and threads that `psyche-peer start` defaults to.

    Args:
        base: The pretrained model; None for random weights.
    """
    device, threads = choose_device("auto"), torch.get_num_threads()
    part = _shorten(config, _count_measured_layers(config, device))
    progress.on_step("measuring the model's loss and speed")
    set_threads(0)
    try:
        with TemporaryDirectory(prefix="psyche-measure-") as scratch:
            state, load_s = _time(lambda: _open_state(part, samples, base, device, Path(scratch)))
            return _measure(state, config.model, load_s, Path(scratch))
    finally:
        torch.set_num_threads(threads)


def _measure(state: TrainingState, whole: ModelConfig, load_s: float, scratch: Path) -> Measurement:
    config, trainer = state.config, Trainer(state, lambda _: None)
    part, length = config.model, config.data.sequence_length
    count = min(max(1, _EVALUATED_TOKENS // length), state.samples.heldout_count)
    loss, evaluate_s = None, 0.0
    if count:
        evaluated, evaluate_s = _time(lambda: trainer.evaluate(Evaluate(count)))
        loss = evaluated.losses[0] if part == whole else None
    rounds: list[tuple[float, float, float]] = []
    while len(rounds) < _MAX_ROUNDS and sum(map(sum, rounds)) < _ENOUGH_S:
        rounds.append(_time_round(trainer, state, len(rounds)))
    gradients_s, step_s, apply_s = map(min, zip(*rounds, strict=True))
    _, save_s = _time(lambda: trainer.save(Save(str(scratch / "checkpoint"))))
    computed = _count_multiplied(whole) / _count_multiplied(part)
    trained = count_parameters(whole) / count_parameters(part)
    threads = torch.get_num_threads()
    return Measurement(
        device=f"{threads} CPU thread{'s' * (threads > 1)}"
        if state.device.type == "cpu"
        else str(state.device),
        load_s=load_s * computed,
        sample_s=gradients_s / state.micro_batch * computed,
        step_s=step_s * trained,
        apply_s=apply_s * trained,
        evaluate_s=evaluate_s / max(1, count) * computed,
        save_s=save_s * trained,
        loss=loss,
        evaluated_samples=count,
    )


def _time_round(trainer: Trainer, state: TrainingState, index: int) -> tuple[float, float, float]:
    """Train on one micro-batch; return the seconds of its gradients, one step and the update."""
    rate, size = learning_rate_to_bits(state.config.schedule.learning_rate), state.micro_batch
    made, train_s = _time(lambda: trainer.train(Train(0, index, 0, size, rate)))
    _, apply_s = _time(lambda: trainer.apply(Apply(index, (made.blob,), rate)))
    gradients_s = size * state.config.data.sequence_length / made.speed.tokens_per_s
    return gradients_s, (train_s - gradients_s) / state.optimizer.local_steps, apply_s


def _time(action: Callable[[], _Result]) -> tuple[_Result, float]:
    began_s = time.perf_counter()
    return action(), time.perf_counter() - began_s


def _shorten(config: RunConfig, layers: int) -> RunConfig:
    return config.model_copy(update={"model": with_first_layers(config.model, layers)})


def _count_measured_layers(config: RunConfig, device: torch.device) -> int:
    """Return the most layers that fit in memory and take seconds to measure, but at least one."""

    def is_too_large(layers: int) -> bool:
        part = _shorten(config, layers)
        is_slow = _count_multiplied(part.model) > _MAX_PARAMETERS
        is_much = estimate_bytes(part, UNIVERSAL, 1, device) > available_bytes(device)
        return is_much or (is_slow and layers > 2)

    return max(1, bisect_right(range(1, config.model.num_layers + 1), False, key=is_too_large))


def _count_multiplied(model: ModelConfig) -> int:
    """Count the parameters in matrix multiplications, which excludes an untied embedding."""
    looked_up = 0 if model.tie_word_embeddings else model.vocab_size * model.hidden_size
    return count_parameters(without_adapter(model)) - looked_up


def _open_state(
    config: RunConfig,
    samples: SampleSource,
    base: Checkpoint | None,
    device: torch.device,
    scratch: Path,
) -> TrainingState:
    model = _load_model(config, base, device)
    batch = config.rounds.global_batch_size_end
    return TrainingState(
        config=config,
        peer=Identity.generate().peer_id,
        tier=UNIVERSAL,
        devices=(device,),
        micro_batch=largest_micro_batch(config, UNIVERSAL, device, batch),
        model=model,
        optimizer=SignMuon(config.optimizer, config.model, dict(model.named_parameters())),
        samples=samples,
        store=BlobStore.open(scratch / "store", MAX_BLOB_BYTES),
        first_roots=(),
        tokenizer_files={},
    )


def _load_model(config: RunConfig, base: Checkpoint | None, device: torch.device) -> Transformer:
    model, seed = config.model, config.run.seed
    part = None if base is None else take_first_layers(base, model.num_layers)
    if not model.lora.rank:
        state = initial_state(model, seed) if part is None else part.read_state()
        return model_from_state(model, state).to(device)
    read = part.read_tensor if part else initial_state(without_adapter(model), seed).__getitem__
    precision = choose_base_form(config, "auto", device).precision
    return adapted_model(model, initial_state(model, seed), read, precision, device)
