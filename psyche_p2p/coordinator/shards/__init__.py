"""Sharded aggregation: the statements about pieces and sums, and the settlement of sums."""
