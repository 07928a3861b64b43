"""Decentralized training of transformers: BFT consensus, audited updates, bit-identical weights."""

__version__ = "0.1.0"
