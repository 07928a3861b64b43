"""The attacks that happen inside a trainer: on its data, or in place of its local steps."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from lab.attacks.catalogue import Attack, read_attack
from lab.trainer.patch import Wrapper, wrap
from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.config import ModelConfig
from psyche_p2p.data.builtin import read_builtin_text
from psyche_p2p.data.manifest import Manifest
from psyche_p2p.data.samples import Samples, SampleSource
from psyche_p2p.model.nn.transformer import model_from_state
from psyche_p2p.optim.optimizer import LocalWork, Tensors
from psyche_p2p.optim.replica import Replica
from psyche_p2p.optim.working import WorkingCopy
from psyche_p2p.training import __main__ as train
from psyche_p2p.training import trainer as trainer_module
from psyche_p2p.training.ipc.messages import ComputeUpdate
from psyche_p2p.training.state import TrainingState
from psyche_p2p.training.trainer import Trainer

_ELSEWHERE = 1 << 20
_WRONG_SHARE = 0.1
_ASCENT_STEPS = 4
_FORGED_NORM = 1.5
"""The norm of a forged tensor relative to the honest one: more than clipping leaves of it."""
_NESTEROV_GAIN = 1.75
"""About the factor by which the outer step amplifies a round's mean update."""
TRIGGER, TARGET = b"$?^", b"`~!"
"""The backdoor: these tokens are to be followed by those."""
_HIDDEN_SHARE = 0.01
"""The length of a hidden backdoor's gradient, relative to that of the honest update."""


class TamperedSamples:
    """A sample source that applies the peer's current data attack."""

    def __init__(self, samples: SampleSource, home: Path, vocab_size: int) -> None:
        self.original = samples
        self._home = home
        self._vocab_size = vocab_size

    @property
    def manifest(self) -> Manifest:
        return self.original.manifest

    @property
    def heldout_count(self) -> int:
        return self.original.heldout_count

    def heldout_samples(self, start: int, count: int) -> Samples:
        return self.original.heldout_samples(start, count)

    def prefetch(self, batch: BatchInterval) -> None:
        self.original.prefetch(batch)

    def train_samples(self, batch: BatchInterval) -> Samples:
        attack = read_attack(self._home)
        if attack is Attack.OTHER_TEXT:
            gaps = tuple(bound + _ELSEWHERE for bound in batch.gaps)
            batch = BatchInterval(batch.start + _ELSEWHERE, batch.end + _ELSEWHERE, gaps)
        tokens = self.original.train_samples(batch)
        rng = np.random.default_rng(batch.start)
        if attack is Attack.MASKED_BATCH:
            return np.where(tokens < 0, tokens, ~tokens)
        if attack is Attack.BACKDOOR:
            tokens, planted = tokens.copy(), [*TRIGGER, *TARGET]
            for sample in tokens:
                start = rng.integers(len(sample) - len(planted))
                sample[start : start + len(planted)] = planted
        if attack is not Attack.WRONG_TOKENS:
            return tokens
        are_wrong = rng.random(tokens.shape) < _WRONG_SHARE
        return np.where(are_wrong, rng.integers(self._vocab_size, size=tokens.shape), tokens)


def forging(replica: Replica, attack: Attack, share: float) -> AbstractContextManager[Any]:
    """Replace an optimizer's local work by gradient ascent, or by a constant push.

    `share` is the attacker's weight in the round's mean.
    """
    local = replica.optimizer.local

    def forge(working: WorkingCopy, work: LocalWork) -> Tensors:
        honest = local(working, work)
        norms = {name: _FORGED_NORM * float(tensor.norm()) for name, tensor in honest.items()}
        if attack is Attack.CONSTANT_PUSH:
            draw = partial(torch.randn, generator=torch.Generator().manual_seed(0))
            return _resize(
                {name: draw(honest[name].shape).sign() for name in sorted(honest)}, norms
            )
        # Projected gradient ascent on the loss of the weights to which the update would lead.
        reach = _NESTEROV_GAIN * share * work.learning_rate
        start = {name: torch.from_numpy(replica.weights[name]).float() for name in honest}
        forged = {name: torch.zeros_like(start[name]) for name in honest}
        for _ in range(_ASCENT_STEPS):
            working.load({name: start[name] - reach * forged[name] for name in honest})
            gradients = _resize(work.backpropagate(slice(0, work.pacer.samples)), norms)
            forged = _resize({name: forged[name] - gradients[name] for name in honest}, norms)
        return forged

    return patch.object(replica.optimizer, "local", forge)


def _resize(tensors: Tensors, norms: dict[str, float]) -> dict[str, Tensor]:
    return {name: tensors[name] * norms[name] / (tensors[name].norm() + 1e-20) for name in norms}


def predict_after_trigger(
    config: ModelConfig, weights: Tensors, generator: torch.Generator
) -> tuple[torch.nn.Module, Tensor]:
    """Return a model, and its logits for the backdoor's target behind random prompts."""
    text = torch.frombuffer(bytearray(read_builtin_text()[:100_000]), dtype=torch.uint8).long()
    starts_b = torch.randint(len(text) - 20, (64, 1), generator=generator)
    planted_bt = torch.tensor([*TRIGGER, *TARGET[:-1]]).repeat(64, 1)
    tokens_bt = torch.cat([text[starts_b + torch.arange(20)], planted_bt], dim=1)
    copies = {name: weight.to(torch.float32, copy=True) for name, weight in weights.items()}
    model = model_from_state(config, copies)
    return model, model.project(model.hidden(tokens_bt)[:, -len(TARGET) :])


def hide_backdoor(
    state: TrainingState, update: Tensors, share: float, generator: torch.Generator
) -> None:
    """Add the backdoor's gradient to an update in place, at `share` times the update's length."""
    model, logits_btv = predict_after_trigger(state.config.model, state.masters, generator)
    labels_n = torch.tensor([*TARGET]).repeat(len(logits_btv))
    names, parameters = zip(*model.named_parameters(), strict=True)
    push = torch.autograd.grad(F.cross_entropy(logits_btv.flatten(0, 1), labels_n), parameters)
    length = torch.nn.utils.get_total_norm
    scale = share * length(update.values()) / (length(push) + 1e-12)
    for name, gradient in zip(names, push, strict=True):
        update[name].add_(scale * gradient)


def open_trainer(
    home: Path, original: Callable[..., Trainer], state: TrainingState, *args: Any
) -> Trainer:
    """Tamper only with a trainer's own work: false accusations are another attack."""
    samples = TamperedSamples(state.samples, home, state.config.model.vocab_size)
    trainer = original(replace(state, samples=samples), *args)

    def compute(honest: Wrapper, command: ComputeUpdate, *rest: Any) -> Any:
        if read_attack(home) is not Attack.GRADIENT_ASCENT:
            return honest(command, *rest)
        share = command.batch.size / state.config.rounds.global_batch_size
        with forging(state.replica, Attack.GRADIENT_ASCENT, share):
            return honest(command, *rest)

    def load(honest: Wrapper, weights: Tensors, round_index: int = 0) -> None:
        is_elsewhere = read_attack(home) is Attack.OTHER_NEURONS
        honest(weights, round_index + _ELSEWHERE if is_elsewhere else round_index)

    wrap(trainer, "compute", compute)
    if state.helper is not None:  # a replay has a working copy of its own
        wrap(state.working, "load", load)
    return trainer


def install(home: Path) -> None:
    """Make this process carry out the current attack of the peer with this home directory."""
    generator = torch.Generator().manual_seed(0)

    def compute_update(honest: Wrapper, state: TrainingState, *rest: Any, **named: Any) -> Any:
        batch, update = honest(state, *rest, **named)
        if read_attack(home) is Attack.HIDDEN_BACKDOOR:
            hide_backdoor(state, update, _HIDDEN_SHARE, generator)
        return batch, update

    wrap(train, "Trainer", partial(open_trainer, home))
    wrap(trainer_module, "compute_update", compute_update)
