"""A trainer's device: its selection, its memory and its health."""
