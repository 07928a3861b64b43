"""The arithmetic of Local SGD, its 2-bit code, and the planning of its rounds."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch

from psyche_p2p import codec
from psyche_p2p.common.errors import WireError
from psyche_p2p.launch.script.exchange.buckets import Layout
from psyche_p2p.launch.script.exchange.frames import encode
from psyche_p2p.launch.script.exchange.quantize import BLOCK, COARSE, LOSSLESS, compress, quantize
from psyche_p2p.launch.script.local_sgd.messages import EndRound, Results, Step
from psyche_p2p.launch.script.local_sgd.planner import MIN_ROUNDS, RoundPlanner
from psyche_p2p.launch.script.local_sgd.rule import Guard, Weights, count_machines, scaled


@pytest.mark.parametrize("power", [1, 3])
def test_two_bits_have_the_error_and_size_of_the_networks_codec(power: int) -> None:
    values = torch.randn(512, BLOCK, generator=torch.Generator().manual_seed(0)) ** power
    theirs = codec.quantize(values.numpy(), np.full(512, BLOCK, np.float32), 2)
    ours = compress(quantize(values.clone(), COARSE))
    error = (ours.decompress(512).expand() - values).norm()
    assert error < 1.01 * (torch.from_numpy(theirs.expand()) - values).norm()
    assert len(encode(ours)) < 1.12 * len(theirs.encode())


def test_damaged_or_oversized_codes_are_refused() -> None:
    good = compress(quantize(torch.randn(4, BLOCK), COARSE))
    bomb = compress(quantize(torch.zeros(4096, BLOCK), COARSE))
    changes: list[dict[str, Any]] = [{"bits": 8}, {"bits": 3}, {"scales": good.scales[1:]}]
    changes += ({"data": each} for each in (bomb.data, good.data[:0], good.data[:-1], good.scales))
    dice = random.Random(0)
    for _ in range(100):
        data = good.data.clone()
        data[dice.randrange(len(data))] ^= 255
        changes.append({"data": data})
    for change in changes:
        with pytest.raises(WireError):
            replace(good, **change).decompress(4)


@pytest.mark.parametrize(
    ("kind", "values"),
    [
        (Step, ([], [{"lr": 1.0, "params": None}], 1.0, 2.0)),
        (Step, ([], [{"lr": "1"}], 1.0, 2.0)),
        (Step, ([], [{"lr": 1.0}], 1.0, torch.nan)),
        (EndRound, (3, [1, 1])),
        (EndRound, (2, [0, 0])),
        (Results, ([], [], torch.nan)),
    ],
)
def test_impossible_messages_are_refused(kind: Any, values: Any) -> None:
    with pytest.raises(WireError):
        kind(*values)


def test_learning_rate_and_beta1_are_scaled_only_within_the_step() -> None:
    adamw = torch.optim.AdamW([torch.zeros(1)], lr=7.0)
    (group,) = adamw.param_groups
    with scaled(adamw, [{"lr": 1.0, "betas": (0.5, 0.99)}], count_machines((3, 1))):
        assert (group["lr"], group["betas"]) == (1.6, (0.5**1.6, 0.99))
    assert (group["lr"], group["betas"]) == (7.0, (0.9, 0.999))


def test_workers_first_update_is_measured_against_the_hosts() -> None:
    host = Guard(BLOCK)
    host.require_plausible([quantize(torch.ones(1, BLOCK), COARSE)], 0.1)
    large = [quantize(torch.full((1, BLOCK), 20.0), COARSE)]
    Guard(BLOCK, host).require_plausible(large, 0.4)
    with pytest.raises(FloatingPointError):
        Guard(BLOCK, host).require_plausible(large, 0.1)


def test_machine_moves_halfway_to_the_weighted_mean_one_round_late() -> None:
    x = torch.full((BLOCK,), 10.0)
    weights = Weights(Layout({"x": x}), [torch.full((1, BLOCK), 2.0)])
    weights.end_round()
    theirs = [quantize(torch.full((1, BLOCK), 4.0), LOSSLESS)]
    weights.merge([weights.quantize(LOSSLESS), theirs], (1, 3))  # the mean of 8, 4, 4 and 4 is 5
    assert (x == 10).all()
    weights.end_round()
    assert (x == 10 + (5 - 8) / 2).all()
    weights.adopt()
    assert (x == 2 + 5).all()


def test_bf16_weights_follow_corrections_that_each_round_away() -> None:
    resting = torch.ones(BLOCK, dtype=torch.bfloat16)
    moving = torch.ones(BLOCK)
    one, other = (Weights(Layout({"x": x}), [torch.ones(1, BLOCK)]) for x in (resting, moving))
    for _ in range(200):
        moving += 1e-3  # an eighth of bf16's spacing
        one.end_round()
        other.end_round()
        updates = [one.quantize(LOSSLESS), other.quantize(LOSSLESS)]
        one.merge(updates, (1, 1))
        other.merge(updates[::-1], (1, 1))
    other.adopt()
    assert float(moving[0]) == pytest.approx(1.1, abs=1e-4)
    assert float(resting[0]) == pytest.approx(1.1, abs=0.006)


@pytest.mark.parametrize(
    ("steps_s", "shares"),
    [((1, 1), [1, 1]), ((1, 4), [4, 1]), ((5, 2), [1, 3]), ((1, 20), [20, 1])],
)
def test_shares_follow_the_speeds(steps_s: tuple[int, int], shares: list[int]) -> None:
    assert RoundPlanner(10_000, 1).plan(steps_s, 10_000) == shares


@pytest.mark.parametrize("steps_s", [(1, 1), (1, 2.5), (1, 1, 1)])
def test_rounds_end_at_an_evaluation_with_a_step_for_each_machine(steps_s: Any) -> None:
    for interval in range(3, 40):
        left = interval
        while left:
            shares = RoundPlanner(1000, interval % 5).plan(steps_s, left)
            left -= sum(shares)
            assert min(shares) >= 1
            assert left == 0 or left >= len(steps_s)


def test_rounds_grow_to_hide_the_exchange_and_shrink_again() -> None:
    planner = RoundPlanner(3000, 1)

    def settle(exchange_s: float, rounds: int) -> int:
        for _ in range(rounds):
            share = planner.plan((1, 1), 3000)[0]
            planner.on_round(max(0, exchange_s / share - 1), 0.0)
        return share

    assert 12 <= settle(12, rounds=6) <= 16
    assert settle(1000, rounds=10) == 3000 // MIN_ROUNDS // 2
    assert settle(0.5, rounds=400) == 1
