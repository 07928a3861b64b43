"""Benchmarks of training speed, memory and quality."""
