"""Integer arithmetic for the replicated state, which must be exact on every machine."""


def ceil_div(dividend: int, divisor: int) -> int:
    """Divide and round up. `math.ceil(a / b)` would pass through a float, and lose large values."""
    return -(-dividend // divisor)
