"""A Trainer with simulated compute, which knows of no other machine.

    python -m lab.bench.launch.lora_script ADAPTER STEPS PASS_S ROW_S

The forward and backward passes of a batch take PASS_S, and ROW_S more for each row. Clipping and
AdamW are real.
"""

from __future__ import annotations

import sys

import peft
import torch
import transformers
from torch import Tensor, nn
from transformers.modeling_outputs import BaseModelOutputWithPast

from lab.bench.pace.loops import PacedModel
from lab.bench.pace.workloads import ADAPTERS, BATCH, Adapter

_VOCABULARY = 64
_TOKENS = 512


def _make_model(adapter: Adapter, pass_s: float, row_s: float) -> nn.Module:
    """Return a stock regression model with a simulated backbone.

    `launch` splits the batches only of a stock model. The backbone's layers are never called, and
    give the mirror a real model's modules to watch.
    """
    paced = PacedModel(adapter)

    def simulate(input_ids: Tensor, **_: object) -> object:
        scales = (input_ids / _VOCABULARY).mean(0)
        hidden = paced(pass_s + row_s * len(input_ids), scales)
        return BaseModelOutputWithPast(hidden.expand(*input_ids.shape, config.hidden_size))

    config = transformers.LlamaConfig(
        vocab_size=_VOCABULARY,
        hidden_size=16,
        intermediate_size=16,
        num_attention_heads=1,
        num_hidden_layers=len(paced.layers),
        num_labels=1,
        pad_token_id=0,
    )
    llama = transformers.LlamaForSequenceClassification(config)
    llama.model.forward = simulate
    lora = peft.LoraConfig(target_modules=".*_proj")
    model: nn.Module = peft.get_peft_model(llama, lora)
    names = ("lora_A.default", "lora_B.default")
    factors = (module for name, module in model.named_modules() if name.endswith(names))
    for factor, weight in zip(factors, paced.parameters(), strict=True):
        factor.weight = weight
    return model


def main(adapter: str, steps: str, pass_s: str, row_s: str) -> None:
    model = _make_model(ADAPTERS[adapter], float(pass_s), float(row_s))
    ids_bt = torch.randint(_VOCABULARY, (BATCH * int(steps), _TOKENS))
    rows = [
        {"input_ids": ids_t, "attention_mask": torch.ones_like(ids_t), "labels": 1.0}
        for ids_t in ids_bt
    ]
    args = transformers.TrainingArguments(
        "out",
        num_train_epochs=1,
        per_device_train_batch_size=BATCH,
        save_strategy="no",
        disable_tqdm=True,
        use_cpu=True,
    )
    transformers.Trainer(model, args, train_dataset=rows).train()


if __name__ == "__main__":
    main(*sys.argv[1:])
