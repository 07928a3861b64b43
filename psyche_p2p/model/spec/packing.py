"""The marks in a sample's tokens: the loss mask, weights, and the boundaries of packed documents.

A negative value is `~token`, which is an input but not a target (prompts, padding). The first token
of a chat is stored as `~(token | BEGINS)`: nothing from there on attends to what came before. A
target's bits above its id hold a signed number of steps, which gives its weight in the loss as 2 **
(steps / STEPS_PER_DOUBLING). Samples of plain text have no mark. The functions take int64 arrays of
numpy or torch.
"""

from typing import Any

ID_BITS = 24
_WEIGHT_BITS = 6
"""The bits above the id, which hold a target's steps in two's complement."""
ID_MASK = (1 << ID_BITS) - 1
WEIGHT_MASK = ((1 << _WEIGHT_BITS) - 1) << ID_BITS
BEGINS = 1 << (ID_BITS + _WEIGHT_BITS)
"""The bit that marks the first token of a packed document."""
STEPS_PER_DOUBLING = 15
MAX_WEIGHT_STEPS = 30
"""The most steps in either direction, so that a weight lies between 1/4 and 4."""


def to_ids[TokensT: Any](tokens: TokensT) -> TokensT:
    """Return the token ids without their marks."""
    signs = tokens >> 63  # all ones for a negative value, else zero
    ids: TokensT = (tokens ^ signs) & ID_MASK  # so the XOR is `~` exactly where it is masked
    return ids


def find_begins(tokens: Any) -> Any:
    """Return True where a packed document begins."""
    return tokens < -BEGINS  # ~x is -x - 1, so this holds if x has the bit


def mark_begin(token: int) -> int:
    """Return a token, masked or not, as the first of a document."""
    unmasked = ~token if token < 0 else token
    return ~(unmasked | BEGINS)


def mark_weights(targets: Any, steps: Any) -> Any:
    """Return `targets`, which have no marks yet, marked with the weights of these `steps`."""
    return targets | ((steps << ID_BITS) & WEIGHT_MASK)


def read_weights(tokens: Any) -> Any:
    """Return each token's weight in the loss; 0 if it is masked."""
    field = (tokens & WEIGHT_MASK) >> ID_BITS
    sign = 1 << (_WEIGHT_BITS - 1)
    steps = (field ^ sign) - sign  # sign extension: 0 to 31 stay, and 32 to 63 become -32 to -1
    is_target = tokens >= 0
    return 2 ** (steps / STEPS_PER_DOUBLING) * is_target  # numpy and torch share no `where`
