"""Tune preferences with TRL's DPOTrainer on two machines, each with pairs of its own.

python dpo.py MODEL mine.jsonl out                           # prints an invite code
PSYCHE_JOIN=psyche:... python dpo.py MODEL yours.jsonl out   # on the other machine
"""

import sys

import torch
from datasets import load_dataset
from peft import LoraConfig
from trl import DPOConfig, DPOTrainer

import psyche_p2p

model, data, out = sys.argv[1:]
trainer = DPOTrainer(
    model,
    args=DPOConfig(
        out,
        max_steps=30,
        learning_rate=1e-3,
        per_device_train_batch_size=4,
        bf16=torch.cuda.is_available(),
    ),
    train_dataset=load_dataset("json", data_files=data, split="train"),
    peft_config=LoraConfig(r=8, lora_alpha=16, target_modules="all-linear", task_type="CAUSAL_LM"),
)
psyche_p2p.attach(trainer, machines=2)
trainer.train()
trainer.save_model()
