"""The marks in a sample's tokens: the loss mask, and the boundaries of packed documents.

A negative value is `~token`, which is an input but not a target (prompts, padding). The first token
of a chat is stored as `~(token | BEGINS)`: nothing from there on attends to what came before.
Samples of plain text have neither mark. The functions take int64 arrays of numpy or torch.
"""

from __future__ import annotations

from typing import Any, TypeVar

BEGINS = 1 << 30
TokensT = TypeVar("TokensT", bound=Any)


def to_ids(tokens: TokensT) -> TokensT:
    """Return the token ids without their marks."""
    ids: TokensT = (tokens ^ (tokens >> 63)) & (BEGINS - 1)
    return ids


def find_begins(tokens: Any) -> Any:
    """Return True where a packed document begins."""
    return tokens < -BEGINS


def mark_begin(token: int) -> int:
    """Return a token, masked or not, as the first of a document."""
    return ~(max(token, ~token) | BEGINS)
