"""Audits in the trainer process: replaying a round, its distance, and the precision self-test."""
