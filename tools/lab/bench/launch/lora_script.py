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

from lab.bench.pace.loops import PacedModel
from lab.bench.pace.workloads import ADAPTERS, BATCH, Adapter

_VOCABULARY = 64
_TOKENS = 512


class _Model(nn.Module):
    def __init__(self, adapter: Adapter, pass_s: float, row_s: float) -> None:
        super().__init__()
        self.paced = PacedModel(adapter)
        self.base = _make_narrow_llama(self.paced)
        self._pass_s = pass_s
        self._row_s = row_s

    def forward(self, input_ids: Tensor, attention_mask: Tensor) -> dict[str, Tensor]:
        scales = (input_ids * attention_mask / _VOCABULARY).mean(0)
        return {"loss": self.paced(self._pass_s + self._row_s * len(input_ids), scales)}


def _make_narrow_llama(paced: PacedModel) -> nn.Module:
    """Return a model that is never called, and gives the mirror a real one's modules to watch."""
    config = transformers.LlamaConfig(
        vocab_size=_VOCABULARY,
        hidden_size=16,
        intermediate_size=16,
        num_attention_heads=1,
        num_hidden_layers=len(paced.layers),
    )
    lora = peft.LoraConfig(target_modules="all-linear")
    model: nn.Module = peft.get_peft_model(transformers.LlamaForCausalLM(config), lora)
    names = ("lora_A.default", "lora_B.default")
    factors = (module for name, module in model.named_modules() if name.endswith(names))
    for factor, weight in zip(factors, paced.parameters(), strict=True):
        factor.weight = weight
    return model


def main(adapter: str, steps: str, pass_s: str, row_s: str) -> None:
    model = _Model(ADAPTERS[adapter], float(pass_s), float(row_s))
    ids_bt = torch.randint(_VOCABULARY, (BATCH * int(steps), _TOKENS))
    rows = [{"input_ids": ids_t, "attention_mask": torch.ones_like(ids_t)} for ids_t in ids_bt]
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
