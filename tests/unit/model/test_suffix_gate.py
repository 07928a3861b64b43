"""The suffix gate: closed, only the prefix is computed; open, the whole FFN."""

import json
from pathlib import Path

import pytest
import torch
from click.testing import CliRunner
from torch.utils.flop_counter import FlopCounterMode

from psyche_p2p.cli.model.checkpoint import export
from psyche_p2p.common.errors import ModelError
from psyche_p2p.common.ids import Tier
from psyche_p2p.model.checkpoint.reader import load_model, open_checkpoint, plan_load
from psyche_p2p.model.checkpoint.writer import WriteOptions, write_checkpoint
from psyche_p2p.model.nn.feed_forward import SuffixGate, fold_gate
from psyche_p2p.model.nn.transformer import Transformer, initial_model, model_from_state
from psyche_p2p.model.spec.tiers import matformer_prefix_dim
from psyche_p2p.objectives.evaluation import evaluate
from tests.support.model.configs import tiny_config
from tests.support.model.gradients import accumulate_text

CONFIG = tiny_config()
HALF = CONFIG.intermediate_size >> 1
TOKENS = torch.randint(CONFIG.vocab_size, (2, 9), generator=torch.Generator().manual_seed(0))


def model_with(openness: float | None, prefix_width: int = HALF) -> Transformer:
    model = initial_model(CONFIG, seed=0)
    if openness is not None:
        model.suffix_gate = SuffixGate(prefix_width, openness)
    return model


def logits(model: Transformer, tier: int = 0) -> torch.Tensor:
    with torch.no_grad():
        output: torch.Tensor = model(TOKENS, model.view_at(Tier(tier)))
    return output


def flops(model: Transformer, tier: int) -> int:
    with FlopCounterMode(display=False) as counter:
        logits(model, tier)
    return int(counter.get_total_flops())


def test_closed_gate_is_bit_identical_to_the_smaller_tier() -> None:
    assert torch.equal(logits(model_with(0.0)), logits(model_with(None), tier=1))


def test_open_gate_is_bit_identical_to_no_gate() -> None:
    assert torch.equal(logits(model_with(1.0)), logits(model_with(None)))


@pytest.mark.slow
def test_closed_gate_skips_the_suffix_flops() -> None:
    small, full = (flops(model_with(None), tier) for tier in (1, 0))
    assert small < full
    assert flops(model_with(0.0), 0) == small
    assert flops(model_with(1.0), 0) == full
    assert flops(model_with(0.5), 0) == full


def test_closed_gate_leaves_exact_zeros_in_the_suffixs_gradients() -> None:
    model = model_with(0.0)
    accumulate_text(model, TOKENS)
    for name, parameter in model.named_parameters():
        dimension = matformer_prefix_dim(name)
        assert parameter.grad is not None
        if dimension is not None:
            prefix, suffix = parameter.grad.chunk(2, dim=dimension)
            assert bool(prefix.any())
            assert not bool(suffix.any())


@pytest.mark.parametrize("openness", [0.25, 0.75])
def test_partly_open_gate_scales_the_suffix(openness: float) -> None:
    """One layer's output is linear in the gate; compared with a scaled down_proj."""
    scaled = model_with(None)
    with torch.no_grad():
        for name, parameter in scaled.named_parameters():
            if name.endswith("down_proj.weight"):
                parameter[:, HALF:] *= openness
    torch.testing.assert_close(logits(model_with(openness)), logits(scaled), rtol=1e-6, atol=1e-6)


@pytest.mark.parametrize("openness", [0.0, 0.5])
def test_tiers_that_the_prefix_covers_are_not_touched(openness: float) -> None:
    gated, plain = model_with(openness), model_with(None)
    for tier in (1, 2):
        assert torch.equal(logits(gated, tier), logits(plain, tier))
    gated = model_with(openness, prefix_width=HALF // 2)
    assert not torch.equal(logits(gated, 1), logits(plain, 1))


def test_evaluation_goes_through_the_same_gate() -> None:
    full, small, *_ = evaluate(model_with(0.0), [TOKENS])
    assert full.loss == small.loss
    assert evaluate(model_with(0.5), [TOKENS])[0].loss != small.loss


@pytest.mark.parametrize("openness", [-0.1, 1.1, float("nan")])
def test_invalid_gate_is_refused(openness: float) -> None:
    with pytest.raises(ModelError, match="suffix gate"):
        SuffixGate(HALF, openness)


@pytest.mark.slow
@pytest.mark.parametrize("openness", [0.0, 0.5])
def test_checkpoint_keeps_the_gate_of_its_round(tmp_path: Path, openness: float) -> None:
    model = model_with(openness)
    options = WriteOptions(suffix_gate=model.suffix_gate)
    write_checkpoint(tmp_path / "c", CONFIG, model.state_dict(), options=options)
    again = load_model(plan_load(open_checkpoint(tmp_path / "c")))
    assert again.suffix_gate == model.suffix_gate
    assert torch.equal(logits(again), logits(model))
    folded = model_from_state(CONFIG, fold_gate(model.state_dict(), model.suffix_gate))
    torch.testing.assert_close(logits(folded), logits(model), rtol=1e-6, atol=1e-6)


def learned_model(scalar: float) -> Transformer:
    model = initial_model(CONFIG.model_copy(update={"learned_gate_tier": 1}), seed=0)
    for name, parameter in model.named_parameters():
        if name.endswith("suffix_scale"):
            parameter.data *= scalar
    return model


def test_learned_scalar_starts_at_one_and_multiplies_the_ramp() -> None:
    assert torch.equal(logits(learned_model(1.0)), logits(model_with(None)))
    model = learned_model(0.5)
    model.suffix_gate = SuffixGate(HALF, 0.5)
    torch.testing.assert_close(logits(model), logits(model_with(0.25)), rtol=1e-6, atol=1e-6)
    assert torch.equal(logits(model, tier=1), logits(model_with(None), tier=1))


@pytest.mark.parametrize("tier", [0, 1])
def test_only_tiers_with_a_suffix_train_the_learned_scalar(tier: int) -> None:
    model = initial_model(learned_model(1.0).config, 0, Tier(tier))
    accumulate_text(model, TOKENS)
    gradient = model.get_parameter("model.layers.0.mlp.suffix_scale").grad
    assert gradient is not None
    assert bool(gradient.any()) == (tier == 0)


def test_learned_scalar_survives_a_checkpoint_and_is_folded_into_an_export(tmp_path: Path) -> None:
    model = learned_model(3.0)
    write_checkpoint(tmp_path / "c", model.config, model.state_dict())
    assert CliRunner().invoke(export, [str(tmp_path / "c"), str(tmp_path / "hf")]).exit_code == 0
    again, plain = (load_model(plan_load(open_checkpoint(tmp_path / name))) for name in ("c", "hf"))
    assert torch.equal(logits(again), logits(model))
    assert not plain.config.learned_gate_tier
    torch.testing.assert_close(logits(plain), logits(model), rtol=1e-5, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    "gate",
    [
        3,
        {},
        {"prefix_width": 32},
        {"prefix_width": 32, "openness": 2},
        {"prefix_width": "32", "openness": 0.5},
        {"prefix_width": -1, "openness": 0.5},
    ],
    ids=str,
)
def test_checkpoint_with_an_invalid_gate_is_refused(tmp_path: Path, gate: object) -> None:
    write_checkpoint(tmp_path / "c", CONFIG, model_with(None).state_dict())
    (tmp_path / "c" / "psyche.json").unlink()
    path = tmp_path / "c" / "config.json"
    path.write_text(json.dumps({**json.loads(path.read_text()), "matformer_suffix_gate": gate}))
    with pytest.raises(ModelError, match="gate"):
        open_checkpoint(tmp_path / "c")
