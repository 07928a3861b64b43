"""What comes after a run: making its successor, and finding the owner's later runs."""
