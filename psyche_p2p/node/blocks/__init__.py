"""Obtaining and verifying a run's blocks: for a peer, a light client, or a stopped home."""
