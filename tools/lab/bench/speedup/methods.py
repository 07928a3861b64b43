"""The methods of the pre-training contest. Each returns its held-out `loss` and its `seconds`."""

from __future__ import annotations

from statistics import fmean

import torch

from lab.bench.figures import Result
from lab.bench.speedup.contest import MODEL, Entry, compute_training_s
from lab.dense import RIVAL_MUON, make_optimizer, take_step
from lab.simulate_training import Simulation, train_dense
from psyche_p2p.config.schema import CommitteeConfig
from psyche_p2p.model.spec.schema import count_parameters

_PARAMETERS = count_parameters(MODEL)
_BACKWARD_SHARE = 2 / 3
"""The part of a gradient's time that DDP overlaps with its all-reduce."""
_ROUND_HOPS = 7
"""The one-way delays from a trainer's commitment to the decided block."""
_SCALE_BITS = 0.15


def train_psyche(entry: Entry) -> Result:
    """Train with `muloco`. Each peer uploads its update to every other, and all wait for that."""
    recipe, others = entry.recipe, len(entry.machines) - 1
    batches = entry.share(recipe.batch * recipe.local_steps)
    audits = CommitteeConfig().audit_fraction if entry.link_mbit else 0.0

    def compute_round_s(update_bytes: float) -> float:
        exchange_s = entry.compute_transfer_s(others * update_bytes, _ROUND_HOPS)
        return (1 + audits) * compute_training_s(batches[0]) + exchange_s

    rounds = round(entry.seconds / compute_round_s(_PARAMETERS * (recipe.bits + _SCALE_BITS) / 8))
    simulation = Simulation(setting := entry.make_setting(batches, rounds))
    return {
        "loss": setting.measure(simulation.run())[0],
        "seconds": round(sum(map(compute_round_s, simulation.sent_bytes)), 1),
        "bits": round(8 * fmean(simulation.sent_bytes) / _PARAMETERS, 2),
    }


def train_ddp(entry: Entry) -> Result:
    """Train with dense Muon and an all-reduce for each step. On one machine, it trains alone."""
    batches = entry.share(entry.recipe.batch)
    training_s = compute_training_s(batches[0])
    step_s = max(training_s, (1 - _BACKWARD_SHARE) * training_s + compute_all_reduce_s(entry))
    setting = entry.make_setting(batches, round(entry.seconds / step_s))
    loss = setting.measure(train_dense(setting, RIVAL_MUON))[0]
    return {"loss": loss, "seconds": round(setting.rounds * step_s, 1)}


def train_diloco(entry: Entry) -> Result:
    """Train with DiLoCo (arXiv 2311.08105) around Muon, whose momentum each machine keeps."""
    recipe, batches = entry.recipe, entry.share(entry.recipe.batch)
    round_s = recipe.local_steps * compute_training_s(batches[0]) + compute_all_reduce_s(entry)
    rounds = round(entry.seconds / round_s)
    setting = entry.make_setting(batches, rounds * recipe.local_steps)
    agreed, *models = (setting.make_model() for _ in range(1 + len(batches)))
    inner = [make_optimizer(RIVAL_MUON, model, setting.samples) for model in models]
    momentum = recipe.outer_momentum
    outer = torch.optim.SGD(agreed.parameters(), recipe.outer_rate, momentum, nesterov=momentum > 0)
    shares = torch.tensor(batches) / sum(batches)
    for index in range(setting.rounds):
        for work in zip(models, inner, setting.load_batches(index), strict=True):
            take_step(*work, setting.compute_rate(index))
        if (index + 1) % recipe.local_steps == 0:
            for weight, *own in zip(*(m.parameters() for m in (agreed, *models)), strict=True):
                weight.grad = (weight - torch.stack(own, -1) @ shares).detach()
            outer.step()
            for model in models:
                model.load_state_dict(agreed.state_dict())
    return {"loss": setting.measure(agreed)[0], "seconds": round(rounds * round_s, 1)}


def compute_all_reduce_s(entry: Entry) -> float:
    """Return the time of a ring all-reduce of the model in fp16."""
    hops = 2 * (len(entry.machines) - 1)
    return entry.compute_transfer_s(hops * 2 * _PARAMETERS / len(entry.machines), hops)
