"""Audits re-execute LoRA runs of the families with experts, linear attention or shared keys."""

from __future__ import annotations

from pathlib import Path

import pytest

from psyche_p2p.model.nn.gradients import Precision
from tests.integration.train import test_audit


@pytest.mark.parametrize("family", ["mixtral", "qwen3_5_moe", "gemma4", "gemma4_text"])
def test_honest_trainers_pass_and_a_cheater_fails(
    tmp_path: Path, family: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    test_audit.test_lora_is_reexecuted_with_the_trainers_base_precision(
        tmp_path, family, Precision.FLOAT32, monkeypatch
    )
