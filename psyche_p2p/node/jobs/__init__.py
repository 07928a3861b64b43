"""The jobs that a member's effects call for: training, audits, evaluation and checkpoints.

The node schedules them and fetches their inputs. The trainer process (`training`) computes.
"""
