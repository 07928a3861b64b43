"""`tools/bench audits`: how sharp audits are, how soon they eject, and what attacks cost."""
