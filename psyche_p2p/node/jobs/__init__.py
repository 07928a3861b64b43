"""The jobs that a member's effects call for: training, audits, evaluation and checkpoints.

The node schedules them and fetches their inputs. The trainer process (`training`) computes.

Two conventions hold throughout. A higher tier is a smaller model: tier 0 is the full model, and a
peer holds its own tier and all higher ones. And weights are named by the number of rounds that they
include (`applied`, `param_round`). docs/concepts/glossary.md defines the other terms.
"""
