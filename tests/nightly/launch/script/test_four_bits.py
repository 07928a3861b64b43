"""Transfers of 4 bits change a held-out loss less than another seed does."""

from __future__ import annotations

import time
from functools import partial
from pathlib import Path
from typing import Any

import peft
import pytest
import torch
import transformers
from lab.bench.launch.tasks import load_decoder

from tests.support.launch.script_rig import get_machine, open_rig

_STEPS = 100
_HELDOUT_ROWS = 256
_LENGTH = 32
_ROW_S = 0.1
_LEARNING_RATES = {"lora": 1e-3, "full": 5e-5}


def fine_tune(method: str, seed: int) -> tuple[float, float]:
    """Return Pythia-14M's held-out loss before and after. All seeds train the same rows."""
    model, tokens = load_decoder()
    ids_bt = tokens.unfold(0, _LENGTH, _LENGTH)
    order = torch.randperm(len(ids_bt), generator=torch.Generator().manual_seed(0))
    rows = [
        {"input_ids": ids_t, "labels": ids_t, "attention_mask": torch.ones_like(ids_t)}
        for ids_t in ids_bt[order[: _HELDOUT_ROWS + 8 * _STEPS]]
    ]
    transformers.set_seed(seed)
    if get_machine() != "single":
        model.get_input_embeddings().register_forward_pre_hook(_simulate_compute)
    if method == "lora":
        lora = peft.LoraConfig(lora_alpha=16, target_modules="all-linear", task_type="CAUSAL_LM")
        model = peft.get_peft_model(model, lora)
    args = transformers.TrainingArguments(
        "out",
        max_steps=_STEPS,
        warmup_steps=10,
        learning_rate=_LEARNING_RATES[method],
        seed=seed,
        save_strategy="no",
        disable_tqdm=True,
        use_cpu=True,
    )
    trainer = transformers.Trainer(
        model, args, train_dataset=rows[_HELDOUT_ROWS:], eval_dataset=rows[:_HELDOUT_ROWS]
    )
    before = trainer.evaluate()["eval_loss"]
    trainer.train()
    return before, trainer.evaluate()["eval_loss"]


def _simulate_compute(module: Any, inputs: Any) -> None:
    if module.training:
        time.sleep(_ROW_S * len(inputs[0]))


@pytest.mark.parametrize("method", _LEARNING_RATES)
def test_loss_is_within_the_spread_of_three_seeds(method: str, tmp_path: Path) -> None:
    with open_rig(tmp_path) as rig:
        script = partial(fine_tune, method, 0)
        host = rig.host(script, machines=2, bits=4)
        rig.worker(script)
        before, after = host.finish()
        assert host.get_share() >= 0.3, host.output
        assert "without workers" not in host.output
        seeds = [rig.single(partial(fine_tune, method, seed)).finish()[1] for seed in range(3)]
    print(f"{method}: from {before} to {after}; seeds {seeds}; worker {host.get_share()}")  # noqa: T201
    spread = max(seeds) - min(seeds)
    assert spread < 0.2 * (before - seeds[0]), "a poor training would pass too"
    assert after == pytest.approx(seeds[0], abs=spread)
