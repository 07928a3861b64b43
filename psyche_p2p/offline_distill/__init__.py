"""Single-machine distillation in three stages. Only the CLI and the lab import it."""
