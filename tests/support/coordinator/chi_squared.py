"""A chi-squared test for uniformity, without a statistics library."""

from collections import Counter
from collections.abc import Hashable, Sequence


def chi_squared_statistic[Item: Hashable](counts: Counter[Item], items: Sequence[Item]) -> float:
    """Return sum((observed - expected)^2 / expected) for equal expected counts."""
    expected = counts.total() / len(items)
    return sum((counts[item] - expected) ** 2 / expected for item in items)


def chi_squared_bound(degrees: int) -> float:
    """Return the critical value of the statistic for p = 1e-6.

    The approximation of E. Wilson and M. Hilferty (1931), with the normal quantile 4.7534.
    """
    spread = 2 / (9 * degrees)
    return float(degrees * (1 - spread + 4.7534 * spread**0.5) ** 3)
