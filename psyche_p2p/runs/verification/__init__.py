"""Verifying a published model against the archive of its run (docs/how-to/verify.md)."""
