"""A model keeps its accuracy at the bits that witnesses choose on a slow link.

A CNN of 8k parameters learns noisy patterns from scratch, at a high rate and without clipping,
which makes it sensitive to rounding. Two machines are played in one process, with the shipped
quantizer, mean, AdamW and look-ahead. `pytest -s` prints the accuracies.
"""

from collections.abc import Mapping, Sequence
from functools import cache
from statistics import fmean

import torch
from torch import Tensor, nn
from torch.nn.functional import avg_pool2d, cross_entropy

from psyche_p2p.config import ModelConfig
from psyche_p2p.coordinator import rules_of
from psyche_p2p.member.round_size import choose_lasting_bits
from psyche_p2p.model.spec.tiers import UNIVERSAL
from psyche_p2p.optim.aggregation import PeerUpdate, WeightedMean, list_stripes
from psyche_p2p.optim.optimizer import Step, Vector
from psyche_p2p.optim.replica import Arrays, Means, Replica
from psyche_p2p.training.quantizing import quantize_update
from tests.support.coordinator.world import make_config

MAX_LOST_POINTS = 1.5
SEEDS = range(5)
MACHINES = 2
STEPS = 512
WARMUP_STEPS = 26
PEAK_RATE = 0.02
BATCH = 32
CLASSES = 10
ROWS = 40_000
HELD_OUT = 4000
RUN = make_config(optimizer={"name": "adamw", "bits": 0, "max_grad_norm": 0.0, "adam_beta2": 0.999})


@cache
def draw_images() -> tuple[Tensor, Tensor]:
    """Return noisy crops of 8 x 8 pixels from each class's smooth pattern, and their labels."""
    generator = torch.Generator().manual_seed(0)
    patterns = 2 * avg_pool2d(torch.randn(CLASSES, 13, 13, generator=generator), 2, stride=1)
    labels = torch.randint(CLASSES, (ROWS,), generator=generator)
    tops, lefts = torch.randint(5, (2, ROWS), generator=generator)
    crops = patterns.unfold(1, 8, 1).unfold(2, 8, 1)[labels, tops, lefts]
    contrasts = 0.5 + torch.rand(ROWS, 1, 1, generator=generator)
    noise = 0.7 * torch.randn(crops.shape, generator=generator)
    return (contrasts * crops + noise).unsqueeze(1), labels


def compute_rate(step: int) -> float:
    return PEAK_RATE * min((step + 1) / WARMUP_STEPS, (STEPS - step) / (STEPS - WARMUP_STEPS))


class Task:
    """The model, the optimizer and the batches of one seed."""

    def __init__(self, seed: int) -> None:
        torch.manual_seed(seed)
        self.model = nn.Sequential(
            nn.Conv2d(1, 16, 3),
            nn.ReLU(),
            nn.Conv2d(16, 48, 3),
            nn.MaxPool2d(4),
            nn.ReLU(),
            nn.Flatten(),
            nn.Linear(48, CLASSES),
        )
        self.optimizer = torch.optim.AdamW(self.model.parameters(), PEAK_RATE, weight_decay=0)
        order = HELD_OUT + torch.randperm(ROWS - HELD_OUT)
        self.batches = order[: STEPS * BATCH].view(STEPS, BATCH)
        self.parameters = dict(self.model.named_parameters())
        # The optimizer and the codec need only the tensors' names and shapes.
        lines = [" ".join([name, *map(str, each.shape)]) for name, each in self.parameters.items()]
        listed = {"architecture": "transformers", "max_tier": 0, "pretrained": {"tensors": lines}}
        self.config = ModelConfig.model_validate(RUN.model.model_dump() | listed)

    def compute_gradient(self, rows: Tensor) -> dict[str, Tensor]:
        images, labels = draw_images()
        loss = cross_entropy(self.model(images[rows]), labels[rows])
        gradients = torch.autograd.grad(loss, list(self.parameters.values()))
        return dict(zip(self.parameters, gradients, strict=True))

    @torch.no_grad()
    def load(self, weights: Mapping[str, Vector]) -> None:
        for name, parameter in self.parameters.items():
            parameter.copy_(torch.from_numpy(weights[name]))

    @torch.no_grad()
    def measure_accuracy(self) -> float:
        """Return the percentage of held-out images that the model labels right."""
        images, labels = draw_images()
        is_right = self.model(images[:HELD_OUT]).argmax(1) == labels[:HELD_OUT]
        return 100 * int(is_right.sum()) / HELD_OUT


@cache
def train_alone(seed: int) -> float:
    task = Task(seed)
    for index, rows in enumerate(task.batches):
        for name, gradient in task.compute_gradient(rows).items():
            task.parameters[name].grad = gradient
        task.optimizer.param_groups[0]["lr"] = compute_rate(index)
        task.optimizer.step()
    return task.measure_accuracy()


def average(config: ModelConfig, updates: Sequence[PeerUpdate]) -> Means:
    mean = WeightedMean(config, updates)
    return [(stripe, mean.compute(stripe, UNIVERSAL)) for stripe in list_stripes(config)]


def train_together(seed: int, bits: float) -> float:
    task = Task(seed)
    config = task.config
    replica = Replica(RUN.optimizer, config, UNIVERSAL, sequence_length=RUN.data.sequence_length)
    for name, parameter in task.parameters.items():
        replica.weights[name][...] = parameter.detach().numpy()
    stripes = list_stripes(config)
    bound = replica.optimizer.compute_norm_bound(local_steps=1)
    starts: list[Arrays] = [replica.weights] * MACHINES
    for index, rows in enumerate(task.batches):
        updates = []
        for start, share in zip(starts, rows.chunk(MACHINES), strict=True):
            task.load(start)
            parts = quantize_update(task.compute_gradient(share), stripes, UNIVERSAL, bits, bound)
            updates.append(PeerUpdate(UNIVERSAL, dict(enumerate(part.encode() for part in parts))))
        step = Step(compute_rate(index))
        # Rounds overlap, so a machine begins the next one knowing only its own update.
        starts = [replica.look_ahead(average(config, [own]), step) for own in updates]
        replica.step(average(config, updates), step)
    task.load(replica.weights)
    return task.measure_accuracy()


def measure_lost_points(bits: float) -> float:
    """Return the accuracy that two machines lose against a single machine, as a mean over seeds."""
    alone = [train_alone(seed) for seed in SEEDS]
    together = [train_together(seed, bits) for seed in SEEDS]
    print(f"alone: {fmean(alone):.1f}%, {bits}-bit: {fmean(together):.1f}%")  # noqa: T201
    assert fmean(alone) > 90, "the recipe has something to lose"
    return fmean(alone) - fmean(together)


def test_bits_of_a_slow_link_keep_the_accuracy() -> None:
    assert measure_lost_points(choose_lasting_bits(rules_of(RUN))) <= MAX_LOST_POINTS


def test_one_bit_would_not() -> None:
    assert measure_lost_points(bits=1) > MAX_LOST_POINTS
