"""Baseline training methods and result handling for `tools/bench race`."""
