"""`tools/bench competitors`: real peers of psyche-p2p, torchft and hivemind on the same job."""
