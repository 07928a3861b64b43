"""Benchmarks whose figures the documents keep or a test holds to a bar."""
