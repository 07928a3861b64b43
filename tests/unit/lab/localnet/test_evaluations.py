"""The demonstration has a held-out curve at any length."""

import pytest
from lab.localnet.demo import DEMO_RUN
from lab.localnet.plan import Plan, make_run_config

from psyche_p2p.config import load_run_config
from psyche_p2p.node.jobs.checkpoints import count_eval_samples


@pytest.mark.parametrize(("rounds", "every", "samples"), [(16, 1, 8), (20, 4, 48)])
def test_evaluations_follow_the_budget(rounds: int, every: int, samples: int) -> None:
    demo = load_run_config(DEMO_RUN)
    config = make_run_config(demo, Plan((0,)), rounds, ())
    assert (config.checkpoint.every_rounds, count_eval_samples(config)) == (every, samples)
