"""Benchmarks of attacks, and of the defences against them."""
