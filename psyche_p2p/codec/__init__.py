"""Compact, canonical encodings of sign updates and teacher logits. No torch, no IO."""

from psyche_p2p.codec.signs import (
    BLOCK,
    SignSource,
    SignsT_co,
    SignUpdate,
    compute_bound_bits,
    decode_signs,
    encode_signs,
    iterate_signs,
    join_signs,
)
from psyche_p2p.codec.stripes import Stripe, cut_stripes, read_together
from psyche_p2p.codec.sums import StripeSum
from psyche_p2p.codec.top_logits import (
    TopLogits,
    decode_top_logits,
    encode_top_logits,
    index_bound_bits,
    max_top_logits_bytes,
)
from psyche_p2p.codec.vector import VectorLayout, map_positions, take_corner

__all__ = [
    "VectorLayout",
    "map_positions",
    "take_corner",
    "BLOCK",
    "SignUpdate",
    "SignSource",
    "SignsT_co",
    "Stripe",
    "StripeSum",
    "cut_stripes",
    "read_together",
    "encode_signs",
    "decode_signs",
    "iterate_signs",
    "join_signs",
    "compute_bound_bits",
    "TopLogits",
    "encode_top_logits",
    "decode_top_logits",
    "max_top_logits_bytes",
    "index_bound_bits",
]
