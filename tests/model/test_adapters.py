"""What peers teach a known model, as a whole or by adapters, is as much as one machine does."""

from __future__ import annotations

import sysconfig
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import Tensor

from psyche_p2p.config import LoRAConfig, ModelConfig, OptimizerConfig
from psyche_p2p.ids import Tier
from psyche_p2p.model.checkpoint.pretrained import sort_ffn_by_importance
from psyche_p2p.model.nn.gradients import compute_loss
from psyche_p2p.model.nn.lora import adapted_model
from psyche_p2p.model.nn.quantized import QuantizedLinear
from psyche_p2p.model.nn.transformer import (
    Transformer,
    initial_model,
    initial_state,
    model_from_state,
)
from psyche_p2p.model.spec.lora import BasePrecision, choose_alpha
from psyche_p2p.model.spec.tiers import slice_state, tier_width
from psyche_p2p.optim.aggregation import Contribution
from psyche_p2p.optim.optimizer import SignMuon
from tests.model.configs import tiny_config

ROUNDS, SAMPLES = 40, 4
PEERS = (BasePrecision.FLOAT32, BasePrecision.INT8, BasePrecision.NF4)


@pytest.mark.parametrize(
    ("precision", "error"),
    [("float32", 0), ("bfloat16", 0.002), ("int8", 0.01), ("nf4", 0.1)],
)
def test_a_matrix_in_few_bits_is_near_and_has_its_own_gradient(
    precision: str, error: float
) -> None:
    generator = torch.Generator().manual_seed(0)
    weight = torch.randn(50, 70, generator=generator)
    matrix = QuantizedLinear(weight, BasePrecision(precision))
    known = matrix.read(torch.float32)
    assert (known - weight).square().mean().sqrt() <= error
    x = torch.randn(3, 70, generator=generator, requires_grad=True)
    matrix(x).square().sum().backward()
    torch.testing.assert_close(x.grad, 2 * x @ known.T @ known)


def test_every_number_becomes_the_nearest_of_sixteen() -> None:
    numbers = torch.linspace(-1, 1, 64 * 999).view(64, 999).T.contiguous()
    numbers[:, 0] = 1.0  # the largest of each block, which are the rows
    found = QuantizedLinear(numbers, BasePrecision.NF4).read(torch.float32)
    sixteen = torch.tensor(sorted(set(found.flatten().tolist())))
    distances = (numbers[..., None] - sixteen).abs()
    assert len(sixteen) == 16
    assert torch.equal((numbers - found).abs(), distances.amin(dim=-1))


@pytest.mark.parametrize("precision", BasePrecision)
def test_a_model_stored_in_half_precision_is_as_good_as_in_float32(
    precision: BasePrecision,
) -> None:
    config = tiny_config(max_tier=0)
    stored = {name: one.bfloat16() for name, one in initial_state(config, 0).items()}
    adapted = config.model_copy(update={"lora": LoRAConfig(rank=1)})

    def hold(dtype: torch.dtype) -> dict[str, Tensor]:
        model = adapted_model(
            adapted, initial_state(adapted, 0), lambda name: stored[name].to(dtype), precision
        )
        return dict(model.named_buffers())

    torch.testing.assert_close(hold(torch.bfloat16), hold(torch.float32), rtol=0, atol=0)


@pytest.fixture(scope="module")
def known() -> Transformer:
    """A model of Python's source, with its units in order, as `run create` puts them."""
    config = tiny_config(
        vocab_size=256, num_layers=1, max_seq_len=64, max_tier=1, tie_word_embeddings=True
    )
    source_bt = read_text("asyncio/*.py")
    model = descend(initial_model(config, 0), source_bt, rate=2e-2, rounds=120)
    sort_ffn_by_importance(model, source_bt[:64])
    return model


@pytest.mark.parametrize("tiers", [(0, 0, 0), (0, 1, 1)])
def test_whole_models_learn_as_well_as_one_machine_with_adamw(
    known: Transformer, tiers: tuple[int, ...]
) -> None:
    """The texts of Python's help, of equally many tokens."""
    heldout_bt, tokens_bt = read_help()

    def copy(tier: Tier) -> Transformer:
        width = tier_width(known.config, tier)
        state = slice_state(dict(known.named_parameters()), width)
        return model_from_state(known.config, state, tier)

    before = loss_of(known, heldout_bt)
    peers = [copy(Tier(tier)) for tier in tiers]
    ours = before - loss_of(vote(known.config, peers, tokens_bt, rate=2.5e-2), heldout_bt)
    alone = descend(copy(Tier(0)), tokens_bt, rate=1e-2, rounds=ROUNDS)
    theirs = before - loss_of(alone, heldout_bt)
    assert theirs > 0.3
    assert ours > 0.9 * theirs


def test_unlike_copies_learn_as_well_as_one_machine_with_adamw(known: Transformer) -> None:
    """The same, by adapters."""
    base = known.config.model_copy(update={"max_tier": 0})
    lora = LoRAConfig(rank=4, alpha=choose_alpha(base, 4))
    config = base.model_copy(update={"lora": lora})
    heldout_bt, tokens_bt = read_help()

    def copy(precision: BasePrecision) -> Transformer:
        state = dict(known.named_parameters())
        return adapted_model(
            config, initial_state(config, 0), lambda name: state[name].detach(), precision
        )

    before = loss_of(known, heldout_bt)
    peers = [copy(one) for one in PEERS]
    ours = before - loss_of(vote(config, peers, tokens_bt, rate=8e-2), heldout_bt)
    alone = descend(copy(BasePrecision.FLOAT32), tokens_bt, rate=3e-2, rounds=ROUNDS)
    theirs = before - loss_of(alone, heldout_bt)
    assert theirs > 0.2
    assert ours > 0.9 * theirs


def read_help() -> tuple[Tensor, Tensor]:
    """Some held-out samples, and the others."""
    tokens_bt = read_text("pydoc_data/topics.py")
    return tokens_bt[:64], tokens_bt[64:]


def read_text(pattern: str) -> Tensor:
    library = Path(sysconfig.get_path("stdlib"))
    text = b"".join(path.read_bytes() for path in sorted(library.glob(pattern)))
    samples = np.frombuffer(text, np.uint8)[: len(text) // 64 * 64].reshape(-1, 64)
    return torch.from_numpy(np.random.default_rng(0).permutation(samples).astype(np.int64))


@torch.no_grad()
def loss_of(model: Transformer, tokens_bt: Tensor) -> float:
    return compute_loss(model, tokens_bt).item()


def vote(
    config: ModelConfig, models: list[Transformer], tokens_bt: Tensor, rate: float
) -> Transformer:
    """Train these copies together; the first, with what all agree on."""
    optimizers = [
        SignMuon(OptimizerConfig(), config, dict(one.named_parameters()), one.held_tier)
        for one in models
    ]
    batches = iter(torch.split(tokens_bt, SAMPLES))
    for number in range(ROUNDS):
        now = float(np.float32(rate * (1 - number / ROUNDS)))
        said = []
        for model, optimizer in zip(models, optimizers, strict=True):
            optimizer.begin_round(0, number, now)
            model.zero_grad()
            compute_loss(model, next(batches)).backward()  # type: ignore[no-untyped-call]
            optimizer.step({name: one.grad for name, one in model.named_parameters()})  # type: ignore[misc]
            said.append(Contribution(model.held_tier, optimizer.make_update(number)))
        for optimizer in optimizers:
            optimizer.apply(number, said, now)
    first = optimizers[0].masters
    for model, other in zip(models, optimizers, strict=True):
        shared = slice_state(first, tier_width(config, model.held_tier))
        assert all(torch.equal(shared[name], one) for name, one in other.masters.items())
    for name, parameter in models[0].named_parameters():
        parameter.data.copy_(first[name])
    return models[0]


def descend(model: Transformer, tokens_bt: Tensor, rate: float, rounds: int) -> Transformer:
    optimizer = torch.optim.AdamW(model.parameters(), weight_decay=0.0)
    for number, batch_bt in enumerate(torch.split(tokens_bt, len(PEERS) * SAMPLES)[:rounds]):
        optimizer.param_groups[0]["lr"] = rate * (1 - number / rounds)
        optimizer.zero_grad()
        compute_loss(model, batch_bt).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
    return model
