"""The marks in a sample's tokens: the loss mask, weights, and the boundaries of packed documents.

A negative value is `~token`, which is an input but not a target (prompts, padding). The first token
of a chat is stored as `~(token | BEGINS)`: nothing from there on attends to what came before.
A target has its weight in the loss above its id, as a signed number of steps from 1. Samples of
plain text have no mark. The functions take int64 arrays of numpy or torch.
"""

from __future__ import annotations

from typing import Any, TypeVar

BEGINS = 1 << 30
ID_BITS = 24
ID_MASK, WEIGHT_MASK = (1 << ID_BITS) - 1, BEGINS - (1 << ID_BITS)
STEPS_PER_DOUBLING, MAX_WEIGHT_STEPS = 15, 30
"""So a weight lies between 1/4 and 4."""
TokensT = TypeVar("TokensT", bound=Any)


def to_ids(tokens: TokensT) -> TokensT:
    """Return the token ids without their marks."""
    ids: TokensT = (tokens ^ (tokens >> 63)) & ID_MASK
    return ids


def find_begins(tokens: Any) -> Any:
    """Return True where a packed document begins."""
    return tokens < -BEGINS


def mark_begin(token: int) -> int:
    """Return a token, masked or not, as the first of a document."""
    return ~(max(token, ~token) | BEGINS)


def mark_weights(targets: Any, steps: Any) -> Any:
    """Return unmarked targets with weights of `2 ** (steps / STEPS_PER_DOUBLING)`."""
    return targets | (steps << ID_BITS) & WEIGHT_MASK


def read_weights(tokens: Any) -> Any:
    """Return each token's weight in the loss; 0 if it is masked."""
    steps = (tokens >> ID_BITS ^ 32) % 64 - 32
    return 2 ** (steps / STEPS_PER_DOUBLING) * (tokens >= 0)
