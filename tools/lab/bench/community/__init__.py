"""`tools/bench community`: sixteen unequal virtual peers pre-train on home connections."""
