"""Commands that work on models: checkpoints, evaluation, generation and teachers."""
