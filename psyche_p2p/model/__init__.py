"""The model: a MatFormer transformer, its schema, its checkpoints and its parameter root."""
