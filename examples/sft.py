"""Fine-tune with TRL's SFTTrainer on two machines, each with chats or text of its own.

python sft.py MODEL mine.jsonl out                           # prints an invite code
PSYCHE_JOIN=psyche:... python sft.py MODEL yours.jsonl out   # on the other machine
"""

import sys

import torch
from datasets import load_dataset
from peft import LoraConfig
from trl import SFTConfig, SFTTrainer

import psyche_p2p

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
psyche_p2p.attach(trainer, machines=2)
trainer.train()
trainer.save_model()
