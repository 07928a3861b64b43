"""Dissemination of signed statements: a gossip mesh, and anti-entropy for what it loses."""
