"""`tools/bench pace`: two real peers whose passes take as long as a GPU's."""
