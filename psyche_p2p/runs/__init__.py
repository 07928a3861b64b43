"""The Python API for creating, resuming, auditing and evaluating runs. The CLI builds on it."""
