"""The `psyche-peer run` commands."""
