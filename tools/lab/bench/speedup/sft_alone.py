"""A plain script with TRL's `SFTTrainer`: MODEL CHATS OUT RANK ALPHA RATE EPOCHS.

It imports nothing of psyche-p2p, whose start-up would count against it. Batch size and schedule are
TRL's defaults, and it trains on all rows.
"""

import json
import sys
from pathlib import Path

from datasets import Dataset
from peft import LoraConfig
from trl import SFTConfig, SFTTrainer

if __name__ == "__main__":
    model, chats_file, out, rank, alpha, rate, epochs = sys.argv[1:]
    chats = [json.loads(line)["messages"] for line in Path(chats_file).read_text().splitlines()]
    # In this form, only the replies count in the loss.
    rows = Dataset.from_list([{"prompt": chat[:-1], "completion": chat[-1:]} for chat in chats])
    adapters = LoraConfig(
        r=int(rank), lora_alpha=float(alpha), target_modules="all-linear", task_type="CAUSAL_LM"
    )
    settings = SFTConfig(
        output_dir=out,
        learning_rate=float(rate),
        num_train_epochs=float(epochs),
        use_cpu=True,
        # TRL's defaults for these would slow it down on a CPU.
        bf16=False,
        gradient_checkpointing=False,
        model_init_kwargs={"dtype": "float32"},
        save_strategy="no",
        report_to="none",
    )
    trainer = SFTTrainer(model, settings, train_dataset=rows, peft_config=adapters)
    trainer.train()
    trainer.save_model()
