"""`tools/bench recipe`: the quality of the default fine-tuning against TRL."""
