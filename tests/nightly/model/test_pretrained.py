"""A real model from the Hugging Face Hub."""

import pytest
import torch

from psyche_p2p.model.checkpoint.comparison import require_same_logits
from psyche_p2p.model.checkpoint.pretrained import find_model
from psyche_p2p.model.checkpoint.reader import open_checkpoint
from tests.integration.model.test_pretrained import FREE_BYTES, load
from tests.support.model.gradients import compute_loss


def test_real_model_is_found_by_its_name_on_the_hub() -> None:
    folder = find_model("distilbert/distilgpt2")
    assert require_same_logits(open_checkpoint(folder), FREE_BYTES) is None
    model = load(folder)
    tokens_bt = torch.tensor([[464, 3139, 286, 4881, 318, 6342, 13]])  # The capital of France is
    assert compute_loss(model, tokens_bt).item() < 6  # 10.8 if it had learned nothing


def test_cached_model_leaves_no_empty_progress_bar(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    find_model("distilbert/distilgpt2")
    capsys.readouterr()
    monkeypatch.setenv("TQDM_POSITION", "-1")  # the hub then draws its bars as on a terminal
    find_model("distilbert/distilgpt2")
    assert "0.00B" not in capsys.readouterr().err
