"""Helper mode: the rotating block, and a working copy of some neurons."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from psyche_p2p.common.ids import Helper, Tier
from psyche_p2p.model.spec.tiers import draw_neurons, helper_width, slice_state
from psyche_p2p.optim.working import HelperCopy
from tests.support.model.configs import tiny_config
from tests.support.optim.rounds import draw_values

MODEL = tiny_config()
WIDTH = MODEL.intermediate_size
QUARTER = Helper(Tier(2), 34)


def test_blocks_keep_their_size_and_cover_the_suffix_evenly() -> None:
    counts_f = np.zeros(WIDTH)
    for index in range(3000):
        neurons = [n for part in draw_neurons(MODEL, QUARTER, b"seed", index) for n in part]
        assert neurons == sorted(set(neurons))
        assert len(neurons) == helper_width(MODEL, QUARTER) == WIDTH // 2
        counts_f[neurons] += 1
    assert (counts_f[: WIDTH // 4] == 3000).all()
    assert counts_f[WIDTH // 4 :] == pytest.approx(1000, rel=0.1)


def test_helper_reads_and_updates_only_the_neurons_of_the_round() -> None:
    weights = {name: torch.from_numpy(v) for name, v in draw_values(1, model=MODEL).items()}
    parameters = slice_state(weights, 20)
    working = HelperCopy(parameters, 1.0, WIDTH, lambda index: (range(16), range(index, index + 4)))
    working.load(weights, 40)
    is_held_f = torch.tensor([n < 16 or 40 <= n < 44 for n in range(WIDTH)])
    for name, update in working.complete(parameters).items():
        mask = is_held_f if "down_proj" in name else is_held_f[:, None] if ".mlp." in name else 1
        assert torch.equal(update, weights[name] * mask)
