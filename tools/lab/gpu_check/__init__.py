"""Checks that training on a GPU keeps the protocol's guarantees, each in its own process."""
