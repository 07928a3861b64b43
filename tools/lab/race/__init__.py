"""A race of ways to train one model over the same links: who takes part, and what came of it."""
