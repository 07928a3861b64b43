"""Knowledge distillation: teacher targets, student losses and on-policy rollouts."""
