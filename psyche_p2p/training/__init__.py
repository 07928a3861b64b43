"""A peer's trainer process: gradients, optimizer and audits. It does no peer networking.

Conventions of this package (docs/concepts/glossary.md has the other terms):

A higher tier is a smaller model, and tier 0 is the full one. A list of parameter roots runs from
the smallest model to the largest one held.

The master weights are the fp32 weights in host memory that are bit-identical on all peers. The
working copy is the weights on the device, which each round overwrites with the master weights.
"""
