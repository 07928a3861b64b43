"""Synchronous baselines in one process: real training on a computed clock.

The clock favours them. An all-reduce moves fp16 values around a ring at the link's full rate, with
no headers and no losses, and no machine is ever late.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import count

import torch
from torch import Tensor

from lab.dense import clip_and_step, make_optimizer, set_learning_rate
from lab.mixed.setting import Recipe, Setting, compute_schedule
from lab.wan.links import BYTES_PER_MBIT
from psyche_p2p.data.samples import SampleSource
from psyche_p2p.ids import BatchInterval
from psyche_p2p.model.nn.gradients import accumulate_gradients
from psyche_p2p.model.nn.transformer import initial_model
from psyche_p2p.model.spec.schema import count_parameters

_BACKWARD_SHARE = 2 / 3
"""The part of a gradient's time that data parallelism overlaps with its all-reduce."""


@dataclass(frozen=True, slots=True)
class Moment:
    """A method's state after an exchange. The weights change once the next one is requested."""

    seconds: float
    sent_bytes: int
    """By each machine, so far."""
    weights: Mapping[str, Tensor]


class Replica:
    """One machine's model with dense Muon."""

    def __init__(self, setting: Setting, samples: SampleSource) -> None:
        self.model = initial_model(setting.make_config().model, setting.seed)
        self.weights = dict(self.model.named_parameters())
        self.optimizer = make_optimizer("muon", self.weights)
        self._samples = samples

    def compute_gradients(self, first: int, size: int) -> None:
        """Compute the mean gradient of `size` samples, from index `first`."""
        batch = self._samples.train_samples(BatchInterval(first, first + size))
        self.model.zero_grad(set_to_none=False)
        accumulate_gradients(self.model, torch.from_numpy(batch))

    def train(self, first: int, size: int, learning_rate: float) -> None:
        """Take one optimizer step on these samples."""
        self.compute_gradients(first, size)
        set_learning_rate(self.optimizer, learning_rate)
        clip_and_step(self.model, self.optimizer)


def measure_all_reduce(setting: Setting, machines: int) -> tuple[float, int]:
    """Return the seconds of a ring all-reduce of the model, and the bytes that a machine sends."""
    link, hops = setting.profile, 2 * (machines - 1)
    sent_bytes = hops * 2 * count_parameters(setting.make_config().model) // machines
    transfer_s = sent_bytes / (link.up_mbit * BYTES_PER_MBIT) if link.up_mbit else 0.0
    return transfer_s + hops * link.delay_ms / 1000, sent_bytes


def train_data_parallel(setting: Setting, recipe: Recipe) -> Iterator[Moment]:
    """Train with one gradient all-reduce a step; with one machine, that is training alone."""
    machines = setting.list_machines(recipe)
    compute_s = machines[0].time_s(recipe.batch)
    batch = sum(machine.count_samples(compute_s) for machine in machines)
    exchange_s, sent_bytes = measure_all_reduce(setting, len(machines))
    step_s = max(compute_s, (1 - _BACKWARD_SHARE) * compute_s + exchange_s, machines[-1].time_s(0))
    replica, steps = Replica(setting, setting.load_samples()), int(setting.seconds / step_s)
    for step in range(steps):
        rate = recipe.learning_rate * compute_schedule((step + 0.5) / steps)
        replica.train(step * batch, batch, rate)
        yield Moment((step + 1) * step_s, (step + 1) * sent_bytes, replica.weights)


def train_diloco(setting: Setting, recipe: Recipe) -> Iterator[Moment]:
    """Train with DiLoCo (arXiv 2311.08105): local steps, then an outer Nesterov step.

    Each machine takes the steps that fit into the period, and its delta is weighted by its samples.
    """
    machines, samples = setting.list_machines(recipe), setting.load_samples()
    exchange_s, sent_bytes = measure_all_reduce(setting, len(machines))
    rounds = max(1, round(setting.seconds / (recipe.period_s + exchange_s)))
    round_s = setting.seconds / rounds  # so that the last exchange ends with the time budget
    sizes = [setting.scale_batch(recipe.batch, machine) for machine in machines]
    work = [
        (Replica(setting, samples), size, int((round_s - exchange_s) / machine.time_s(size)))
        for machine, size in zip(machines, sizes, strict=True)
    ]
    total = sum(size * steps for _, size, steps in work)
    agreed = {name: weight.detach().clone() for name, weight in work[0][0].weights.items()}
    outer = torch.optim.SGD(
        agreed.values(),
        recipe.outer_rate,
        recipe.outer_momentum,
        nesterov=recipe.outer_momentum > 0,
    )
    firsts = count(step=max(sizes))
    for index in range(rounds):
        for replica, size, steps in work:
            replica.model.load_state_dict(agreed)
            for step in range(steps):
                progress = (index + (step + 0.5) / steps) / rounds
                replica.train(next(firsts), size, recipe.learning_rate * compute_schedule(progress))
        for name, weight in agreed.items():
            parts = [size * steps * replica.weights[name].detach() for replica, size, steps in work]
            weight.grad = weight - torch.stack(parts).sum(0) / total
        outer.step()
        yield Moment((index + 1) * round_s, (index + 1) * sent_bytes, agreed)
