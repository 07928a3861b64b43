"""Benchmarks within a run: the peers share the documents and check each other."""
