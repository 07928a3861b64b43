"""Whole networks on one machine: run them, hurt them, compare them, measure what they cost.

Every command is a module: `python -m psyche_p2p.cli.localnet --tiers 0,1,1`, and likewise `soak`,
`experiments`, `wan`, `bench`, `simulate_training`, `compare_distillation`, `distill_in_miniature`.
A checkout has each as `tools/localnet` and so on, which makes the environment first. Nothing
depends on this package.
"""
