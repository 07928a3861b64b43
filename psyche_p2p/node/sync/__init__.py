"""Obtaining the block log: genesis, catch-up, and the light client with the owner's orders."""
