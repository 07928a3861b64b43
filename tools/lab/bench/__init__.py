"""Benchmarks whose results the documentation quotes or a test checks against a threshold."""
