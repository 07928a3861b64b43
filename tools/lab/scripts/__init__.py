"""Users' scripts as real processes, for tests."""
