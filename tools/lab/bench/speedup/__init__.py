"""`tools/bench speedup`: time to equal held-out loss, against a tuned single machine."""
