"""`psyche-peer checkpoint upcycle`: an MoE that computes what its dense parent does."""

from pathlib import Path

import pytest
import torch

from psyche_p2p.cli.exit_codes import _exit_code
from psyche_p2p.cli.main import cli
from psyche_p2p.common.errors import ExitCode
from psyche_p2p.model.checkpoint.reader import load_model, open_checkpoint, plan_load
from psyche_p2p.training.teacher import load_hf_model
from tests.integration.annotators.test_teachers import save_tiny_model
from tests.support.model.gradients import compute_loss


def upcycle(*arguments: str) -> int:
    return _exit_code(cli, ["checkpoint", "upcycle", "--experts", "4", *arguments])


@torch.no_grad()
def test_upcycled_model_has_its_parents_loss(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    save_tiny_model(Path("dense"), "llama", 64, initializer_range=0.5)
    assert upcycle("dense", "moe") == ExitCode.OK
    dense, moe = (load_model(plan_load(open_checkpoint(Path(name)))) for name in ("dense", "moe"))
    tokens_bt = torch.randint(64, (4, 12), generator=torch.Generator())
    assert moe.config.num_experts == 4
    assert abs(compute_loss(moe, tokens_bt) - compute_loss(dense, tokens_bt)) < 1e-4
    exported_btv = load_hf_model(Path("moe"), 64)(tokens_bt).logits
    torch.testing.assert_close(exported_btv, dense(tokens_bt), rtol=1e-3, atol=1e-3)
    assert (
        upcycle("moe", "again")
        == upcycle("--active-experts", "5", "dense", "again")
        == ExitCode.MODEL
    )
    assert "it has experts; give a dense Llama" in capsys.readouterr().err
