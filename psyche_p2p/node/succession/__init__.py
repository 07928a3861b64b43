"""What outlives a run: its successor, and the machines that follow its owner."""
