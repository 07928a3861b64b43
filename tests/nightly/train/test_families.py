"""LoRA runs of multimodal and MoE models: peers agree, and audits re-execute their work."""

from __future__ import annotations

from pathlib import Path

import pytest

from psyche_p2p.model.nn.gradients import Precision
from tests.integration.train import test_audit
from tests.support.model.pretrained_models import LORA_FAMILIES, MULTIMODAL
from tests.unit.train import test_adapters


@pytest.mark.parametrize("family", [*MULTIMODAL, *LORA_FAMILIES])
def test_peers_have_equal_roots(tmp_path: Path, family: str) -> None:
    test_adapters.test_peers_with_different_base_precisions_get_the_same_adapters(tmp_path, family)


@pytest.mark.parametrize("family", ["qwen3_5_moe", "gemma4"])
def test_honest_trainers_pass_and_a_cheater_fails(
    tmp_path: Path, family: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With the usual large weights these models are chaotic, and rounding explains any cheat."""
    monkeypatch.setattr("tests.support.model.pretrained_models.WEIGHT_STD", 0.05)
    test_audit.test_lora_is_reexecuted_with_the_trainers_base_precision(
        tmp_path, family, Precision.FLOAT32, monkeypatch
    )
