"""Succession: making a run's successor, and finding the owner's later runs."""
