"""An ordinary fine-tune with TRL's SFTTrainer. Nothing in it knows of other machines.

psyche-peer launch sft.py MODEL chats.jsonl out               # prints an invite code
psyche-peer launch --join CODE sft.py MODEL chats.jsonl out   # on another machine
"""

import sys

import torch
from datasets import load_dataset
from peft import LoraConfig
from trl import SFTConfig, SFTTrainer

model, data, out = sys.argv[1:]
trainer = SFTTrainer(
    model,
    SFTConfig(
        out,
        max_steps=60,
        learning_rate=3e-3,
        per_device_train_batch_size=4,
        bf16=torch.cuda.is_available(),
    ),
    train_dataset=load_dataset("json", data_files=data, split="train"),
    peft_config=LoraConfig(r=8, lora_alpha=16, target_modules="all-linear", task_type="CAUSAL_LM"),
)
trainer.train()
trainer.save_model()
