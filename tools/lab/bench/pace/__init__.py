"""`tools/bench pace`: real peers whose passes take as long as a GPU's."""
