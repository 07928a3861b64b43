"""Compact encodings of updates and teacher logits. No torch, no IO."""

from psyche_p2p.codec.grid import BLOCK, Quantized, quantize
from psyche_p2p.codec.stripes import Stripe, cut_stripes
from psyche_p2p.codec.top_logits import (
    TopLogits,
    decode_top_logits,
    encode_top_logits,
)
from psyche_p2p.codec.vector import VectorLayout, take_corner

__all__ = [
    "VectorLayout",
    "take_corner",
    "BLOCK",
    "Quantized",
    "quantize",
    "Stripe",
    "cut_stripes",
    "TopLogits",
    "encode_top_logits",
    "decode_top_logits",
]
