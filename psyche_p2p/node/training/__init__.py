"""The node's side of training: it schedules the trainer process, audits and checkpoints."""
