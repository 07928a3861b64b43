"""Byzantine peers and poisoned updates, for benchmarks and soak tests."""
