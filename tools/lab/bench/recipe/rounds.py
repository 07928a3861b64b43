"""The rounds of a planned run, of which the last may be shorter than the others."""

from itertools import accumulate, pairwise

import torch
from torch import Tensor

from lab.simulate_training import Setting
from psyche_p2p.common.ids import BatchInterval
from psyche_p2p.coordinator import rules_of
from psyche_p2p.coordinator.state.schedule import (
    compute_learning_rate_bits,
    compute_momentum_permille,
    learning_rate_from_bits,
)
from psyche_p2p.optim.optimizer import Step
from psyche_p2p.runs.creation.plan import count_rounds


class PlannedRounds(Setting):
    """A simulated run that trains its whole budget. `batches` gives only the machines' ratio."""

    @property
    def rounds(self) -> int:
        return count_rounds(self.config)

    def compute_rate(self, index: int) -> float:
        bits = compute_learning_rate_bits(rules_of(self.config), self._find_samples(index))
        return learning_rate_from_bits(bits)

    def list_batches(self, index: int) -> tuple[int, ...]:
        size = len(self._find_samples(index))
        ends = [size * share // sum(self.batches) for share in accumulate(self.batches, initial=0)]
        return tuple(end - start for start, end in pairwise(ends) if end > start)

    def make_step(self, index: int) -> Step:
        rules = rules_of(self.config)
        samples = self._find_samples(index)
        batches = self.list_batches(index)
        momentum = compute_momentum_permille(batches, samples, rules.total_samples)
        # As in a real run, a short last round has smaller steps, and not fewer.
        return Step(self.compute_rate(index), rules.local_steps, batches, momentum)

    def load_batches(self, index: int) -> tuple[Tensor, ...]:
        samples = self._find_samples(index)
        samples_bt = self.samples.train_samples(BatchInterval(samples.start, samples.stop))
        return torch.split(torch.from_numpy(samples_bt), list(self.list_batches(index)))

    def _find_samples(self, index: int) -> range:
        rules = rules_of(self.config)
        start = index * rules.batch_size
        return range(start, min(start + rules.batch_size, rules.total_samples))
