"""Packed chats do not see each other, in any model family."""

from pathlib import Path

import pytest
import torch

from psyche_p2p.model.checkpoint.reader import open_checkpoint
from psyche_p2p.model.nn.transformer import (
    Transformer,
    initial_model,
    model_from_state,
    recompute_activations,
)
from psyche_p2p.model.spec.packing import mark_begin
from tests.support.model.configs import tiny_config
from tests.support.model.gradients import accumulate_text
from tests.support.model.pretrained_models import (
    FAMILIES,
    LORA_FAMILIES,
    UNTIERED_FAMILIES,
    store_pretrained_model,
)

_PADDING = ~0


def make_chat(size: int) -> list[int]:
    ids = torch.randint(1, 30, (size,)).tolist()
    return [mark_begin(ids[0]), ~ids[1], *ids[2:]]


def learn(model: Transformer, rows: list[list[int]]) -> tuple[float, torch.Tensor]:
    width = max(map(len, rows))
    model.zero_grad()
    loss = accumulate_text(
        model, torch.tensor([[*r, *[_PADDING] * (width - len(r))] for r in rows])
    )
    gradients = (p.grad.flatten() for p in model.parameters() if p.grad is not None)
    return loss, torch.cat(list(gradients))


@pytest.mark.parametrize("family", ["ours", *FAMILIES, *UNTIERED_FAMILIES, *LORA_FAMILIES])
def test_packed_and_single_chats_give_the_same_loss(tmp_path: Path, family: str) -> None:
    if family == "ours":
        model = initial_model(tiny_config(init_std=0.3, max_seq_len=64), seed=0)
    else:
        store_pretrained_model(tmp_path, family)
        stored = open_checkpoint(tmp_path)
        model = model_from_state(stored.config, stored.read_state())
    recompute_activations(model)
    chats = [make_chat(size) for size in (12, 3, 14, 5, 11)]
    packed = [chats[0] + chats[1] + chats[2], chats[3] + chats[4]]
    (alone, expected), (together, found) = learn(model, chats), learn(model, packed)
    assert together == pytest.approx(alone, abs=1e-4)
    assert (found - expected).norm() < 1e-3 * expected.norm()
    unmarked = [[~(~t & 0xFFFF) if t < 0 else t for t in row] for row in packed]
    assert learn(model, unmarked)[0] != pytest.approx(alone, abs=1e-3)
