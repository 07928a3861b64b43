"""A long life of two real peers: its run, its samples, and the verdict on them."""
