"""Benchmarks of many peers and large models."""
