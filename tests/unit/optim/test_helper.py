"""Helper mode: the rotating block, and a working copy of some neurons."""

from functools import partial

import numpy as np
import pytest
import torch
from torch import Tensor
from torch.utils.flop_counter import FlopCounterMode

from psyche_p2p.common.ids import Helper, Tier
from psyche_p2p.config import ModelConfig
from psyche_p2p.coordinator.state.rules import rules_of
from psyche_p2p.model.nn.transformer import (
    Transformer,
    initial_model,
    initial_state,
    model_from_state,
)
from psyche_p2p.model.spec.tiers import (
    UNIVERSAL,
    draw_neurons,
    helper_width,
    matformer_prefix_dim,
)
from psyche_p2p.optim.working import HelperCopy
from tests.support.coordinator.world import make_config
from tests.support.model.configs import tiny_config
from tests.support.model.gradients import compute_loss

MODEL = tiny_config()
WIDTH = MODEL.intermediate_size
QUARTER = Helper(25)
TOKENS_BT = torch.arange(48).view(4, 12)


def test_blocks_keep_their_size_and_cover_all_neurons_evenly() -> None:
    counts_f = np.zeros(WIDTH)
    for index in range(3000):
        neurons = [n for part in draw_neurons(MODEL, QUARTER, b"seed", index) for n in part]
        assert neurons == sorted(set(neurons))
        assert len(neurons) == helper_width(MODEL, QUARTER) == WIDTH // 4
        counts_f[neurons] += 1
    assert counts_f == pytest.approx(750, rel=0.1)


def make_pair(config: ModelConfig) -> tuple[Transformer, Transformer, dict[str, Tensor]]:
    """Return a full model, an unloaded helper's, and weights that bf16 holds exactly."""
    weights = {name: (3 * w).bfloat16().float() for name, w in initial_state(config, 0).items()}
    helper = initial_model(config, 1)
    helper.resize(UNIVERSAL, QUARTER)
    return model_from_state(config, weights), helper, weights


def backpropagate(model: Transformer) -> dict[str, Tensor]:
    model.zero_grad()
    compute_loss(model, TOKENS_BT).backward()  # type: ignore[no-untyped-call]
    return {name: p.grad for name, p in model.named_parameters() if p.grad is not None}


@pytest.mark.parametrize("experts", [0, 4])
def test_gradient_is_the_full_models_in_the_block_and_zero_outside(experts: int) -> None:
    check_gradients(tiny_config(max_tier=0, num_experts=experts))


def check_gradients(config: ModelConfig) -> None:
    full, helper, weights = make_pair(config)
    width = config.intermediate_size
    blocks = [(range(9, 9 + width // 4),), (range(5), range(width + 5 - width // 4, width))]
    working = HelperCopy(helper, 1.0, blocks.__getitem__)
    for index, block in enumerate(blocks):
        working.load(weights, index)
        found = working.complete(backpropagate(helper))
        is_held_f = torch.tensor([any(n in part for part in block) for n in range(width)])
        masks = {None: torch.ones(()), 0: is_held_f[:, None], 1: is_held_f}
        for name, gradient in backpropagate(full).items():
            # A helper sums the neurons in another order, so rounding scales with the whole tensor.
            rounding = 1e-5 * float(gradient.abs().max())
            expected = gradient * masks[matformer_prefix_dim(name)]
            torch.testing.assert_close(found[name], expected, rtol=0, atol=rounding)


def test_helper_evaluates_every_tier() -> None:
    full, helper, weights = make_pair(tiny_config(max_tier=3))
    helper.load_weights(weights)
    for tier in range(4):
        view = full.view_at(Tier(tier))
        torch.testing.assert_close(helper(TOKENS_BT, view), full(TOKENS_BT, view))


@pytest.mark.slow
def test_helper_saves_the_flops_that_it_is_not_paid_for() -> None:
    full, helper, weights = make_pair(MODEL)
    helper.load_weights(weights)
    counted = []
    for model in (full, helper):
        with FlopCounterMode(display=False) as counter:
            backpropagate(model)
        counted.append(counter.get_total_flops())
    rules = rules_of(make_config().model_copy(update={"model": MODEL}))
    saved = rules.count_flops(UNIVERSAL) - rules.count_flops(UNIVERSAL, QUARTER)
    assert counted[0] - counted[1] == saved * TOKENS_BT[:, 1:].numel()


@pytest.mark.nightly
def test_one_compiled_graph_serves_every_block() -> None:
    _, helper, weights = make_pair(MODEL)
    working = HelperCopy(helper, 1.0, partial(draw_neurons, MODEL, QUARTER, b"seed"))
    ffn = partial(helper.get_submodule("model.layers.0.mlp"), view=helper.view_at(UNIVERSAL))
    compiled = torch.compile(ffn, fullgraph=True, backend="aot_eager")
    x_btd = torch.randn(2, 4, MODEL.hidden_size)
    for index, stance in enumerate(("default", "fail_on_recompile")):
        working.load(weights, index)
        with torch.compiler.set_stance(stance), torch.autocast("cpu"):
            torch.testing.assert_close(compiled(x_btd), ffn(x_btd))
