"""Checkpoint formats: safetensors, Hugging Face directories and peft adapters."""
