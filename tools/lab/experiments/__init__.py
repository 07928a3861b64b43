"""Comparison of tier mixes on real local networks."""
