"""`tools/bench distill`: on-policy distillation against supervised fine-tuning and TRL."""
