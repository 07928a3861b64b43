"""Fine-tune all weights of Pythia-14M with a small vocabulary, and print the held-out loss."""

from __future__ import annotations

import torch
import transformers
from lab.bench.launch.tasks import load_decoder

if __name__ == "__main__":
    model, tokens = load_decoder()
    ids_bt = tokens.unfold(0, 32, 32)
    order = torch.randperm(len(ids_bt), generator=torch.Generator().manual_seed(0))
    rows = [
        {"input_ids": ids_t, "labels": ids_t, "attention_mask": torch.ones_like(ids_t)}
        for ids_t in ids_bt[order[:960]]
    ]
    args = transformers.TrainingArguments(
        "out",
        num_train_epochs=2,
        per_device_train_batch_size=4,
        warmup_steps=16,
        weight_decay=0.01,
        eval_strategy="epoch",
        disable_tqdm=True,
        use_cpu=True,
    )
    trainer = transformers.Trainer(model, args, train_dataset=rows[192:], eval_dataset=rows[:192])
    trainer.train()
    trainer.save_model()
    print("held-out loss", trainer.evaluate()["eval_loss"])  # noqa: T201
