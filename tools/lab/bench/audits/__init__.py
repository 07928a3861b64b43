"""`tools/bench audits`: how sharp audits are, and how soon they eject."""
