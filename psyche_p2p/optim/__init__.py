"""The two optimizers, the state that peers replicate, and the bit-exact mean of their updates."""
