"""`tools/bench goodput`: the share of volunteers' GPU time that reaches the model."""
