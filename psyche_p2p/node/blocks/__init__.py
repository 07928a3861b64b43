"""Obtaining and verifying a run's blocks: for a peer, a light client, or a stopped home.

A block's height is its position in the log; height 0 is the genesis. An anchor is a certified copy
of the state at an epoch's end, which replaces that epoch's blocks. A trusted block is a height and
hash that the operator got from a member, as in an invite code.
"""
