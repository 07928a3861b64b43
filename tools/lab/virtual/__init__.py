"""Real peers in one process and in virtual time (docs/internals/virtual-peers.md)."""
