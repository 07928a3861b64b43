"""What a peer tells its operator: progress, and why it waits, is idle or is slow."""
