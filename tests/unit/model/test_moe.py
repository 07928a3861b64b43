"""MoE: equivalence with transformers at every tier, and load balancing."""

from pathlib import Path
from statistics import pstdev

import pytest
import torch
from lab.trainer.commands import make_train

from psyche_p2p.common.ids import BatchInterval, Tier
from psyche_p2p.coordinator.state.schedule import learning_rate_to_bits
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.checkpoint.writer import WriteOptions, write_checkpoint
from psyche_p2p.model.nn.moe import Router, measure_loads
from psyche_p2p.model.nn.transformer import Transformer, initial_model, initial_state
from psyche_p2p.model.spec.tiers import slice_state, tier_width
from psyche_p2p.optim.working import WorkingCopy
from tests.support.model.configs import tiny_config
from tests.support.model.gradients import accumulate_text
from tests.support.training.messages import close_round
from tests.unit.training.test_step import make_config, open_trainer

CONFIG = tiny_config(num_experts=6, experts_per_token=2)
TOKENS = torch.randint(0, 61, (6, 25), generator=torch.Generator().manual_seed(0))


def make_model() -> Transformer:
    """Build a model whose experts have unequal loads."""
    model = initial_model(CONFIG, 0)
    with torch.no_grad():
        for number, parameter in enumerate(model.parameters()):
            generator = torch.Generator().manual_seed(number)
            parameter.add_(torch.randn(parameter.shape, generator=generator), alpha=0.1)
    return model


@pytest.mark.slow
def test_every_tier_opens_in_transformers(tmp_path: Path) -> None:
    from transformers import AutoModelForCausalLM

    model = make_model()
    state = dict(model.named_parameters())
    for tier in (Tier(0), Tier(1)):
        folder = tmp_path / str(tier)
        held = slice_state(state, tier_width(CONFIG, tier))
        write_checkpoint(folder, CONFIG, held, tier)
        assert open_checkpoint(folder).config == CONFIG
        assert open_checkpoint(folder).held_tier == tier
        write_checkpoint(folder / "plain", CONFIG, held, tier, WriteOptions(plain=True))
        assert open_checkpoint(folder / "plain").config.num_experts == CONFIG.num_experts
        theirs = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
        assert type(theirs).__name__ == "Glm4MoeForCausalLM"
        expected = model(TOKENS, model.view_at(tier))
        torch.testing.assert_close(theirs(TOKENS).logits, expected, rtol=1e-4, atol=1e-5)


def test_load_balancing_gradient_is_independent_of_micro_batch_size() -> None:
    masked = TOKENS.clone()
    masked[:3, :20] = ~masked[:3, :20]  # completion-only loss
    gradients = []
    for micro_batch in (6, 2):
        model = make_model()
        accumulate_text(model, masked, micro_batch=micro_batch)
        routers = [module for module in model.modules() if isinstance(module, Router)]
        gradients.append([router.e_score_correction_bias.grad for router in routers])
    whole, parts = (torch.stack([grad for grad in each if grad is not None]) for each in gradients)
    torch.testing.assert_close(parts, whole)
    accumulate_text(model, TOKENS)
    loads_e = [module.loads_e for module in model.modules() if isinstance(module, Router)]
    loads = torch.stack([load for load in loads_e if load is not None])
    assert loads.sum(dim=1).tolist() == [6.0, 6.0]
    assert torch.equal(whole > 0, loads > 1)
    deciles = measure_loads(model)
    assert len(deciles) == 11
    assert (deciles[0], deciles[-1]) == pytest.approx(
        (loads.min().item(), loads.max().item()), abs=1e-3
    )


@pytest.mark.slow
def test_momentum_does_not_move_an_expert_without_tokens() -> None:
    model = make_model()
    state = dict(model.named_parameters())
    working = WorkingCopy(state, 1.0)
    for bias in (0, -10):
        with torch.no_grad():
            state["model.layers.0.mlp.gate.e_score_correction_bias"][3] = bias
        before = {name: parameter.clone() for name, parameter in state.items()}
        model.zero_grad()
        accumulate_text(model, TOKENS)
        gradients = {
            name: torch.zeros_like(parameter) if parameter.grad is None else parameter.grad
            for name, parameter in state.items()
        }
        working.descend(gradients, torch.ones(CONFIG.vocab_size), 1e-3)
    assert {name for name in state if torch.equal(state[name], before[name])} == {
        f"model.layers.0.mlp.experts.3.{part}_proj.weight" for part in ("gate", "up", "down")
    }


@pytest.mark.ci_cases("muloco-0.012-60-2")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("optimizer", "peak_rate", "rounds", "steps"),
    [("adamw", 3e-3, 300, 1), ("muloco", 1.2e-2, 60, 2)],
)
def test_experts_are_balanced_through_the_codec(
    tmp_path: Path, optimizer: str, peak_rate: float, rounds: int, steps: int
) -> None:
    """The loads' deviation ends at 0.2 to 0.5, and at 1 to 1.5 without the balancing term.

    The text is this Python's library, and the least and the largest load vary too much with it.
    """
    experts = {"num_experts": 8, "experts_per_token": 2, "intermediate_size": 16, "max_tier": 0}
    trainer = open_trainer(tmp_path, make_config(optimizer, experts | {"init_std": 0.02}))
    trainer.gradients.micro_batch = 8
    for index in range(rounds):
        rate = learning_rate_to_bits(peak_rate * min((index + 1) / 10, 1 - 0.9 * index / rounds))
        command = make_train(index, 16 * index, 16 * index + 8, rate, local_steps=steps, bits=2)
        trainer.apply(close_round(command, trainer.train(command)))
    state = trainer._state
    state.working.load(state.masters)
    state.model(torch.from_numpy(state.samples.train_samples(BatchInterval(5000, 5128)))[:, :-1])
    assert pstdev(measure_loads(state.model)) < 0.7


def test_slice_is_initialized_as_a_prefix_of_the_full_model() -> None:
    whole, half = initial_state(CONFIG, 0), initial_state(CONFIG, 0, Tier(1))
    cut = slice_state(whole, tier_width(CONFIG, Tier(1)))
    assert all(torch.equal(cut[name], half[name]) for name in whole)
