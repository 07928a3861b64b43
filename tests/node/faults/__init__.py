"""Fault injection on real networks: crashes, pauses and Byzantine peers."""
