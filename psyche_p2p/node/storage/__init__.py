"""A peer's files: its home directory, block log and write-ahead log."""
