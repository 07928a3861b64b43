"""The demonstration has a held-out curve at any length."""

from __future__ import annotations

from pathlib import Path

import pytest
from lab import localnet
from lab.localnet.plan import Plan, make_run_config

from psyche_p2p.config import load_run_config
from psyche_p2p.node.jobs.checkpoints import count_eval_samples


@pytest.mark.parametrize(("rounds", "every", "samples"), [(16, 2, 4), (75, 15, 56)])
def test_evaluations_follow_the_budget(rounds: int, every: int, samples: int) -> None:
    demo = load_run_config(Path(localnet.__file__).with_name("demo.toml"))
    config = make_run_config(demo, Plan((0,)), rounds, ())
    assert (config.checkpoint.every_rounds, count_eval_samples(config)) == (every, samples)
