"""Dissemination of signed statements: gossipsub, and anti-entropy for what it loses."""
