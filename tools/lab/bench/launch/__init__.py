"""`tools/bench launch`: the speedup and the quality cost of `psyche-peer launch`."""
