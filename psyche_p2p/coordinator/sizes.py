"""The sizes of a round: witnesses choose them (`member/round_size.py`), and the log bounds them.

The *growth* multiplies a round's configured samples, and so sets its training time.
"""

from collections.abc import Iterable
from dataclasses import replace

from psyche_p2p.coordinator.state.replicated import State
from psyche_p2p.coordinator.state.rules import Rules
from psyche_p2p.wire.messages import RoundSize

MIN_ROUNDS = 64
"""The minimum number of rounds that growth must leave a run.

With fewer rounds, the run would lose more than the time that it saves.
"""


def find_max_growth(rules: Rules) -> int:
    """Return the largest growth that the configuration and the token budget allow."""
    rounds = rules.total_samples // rules.batch_size
    return max(1, min(rules.max_growth, rounds // MIN_ROUNDS))


def agree_size(state: State, wishes: Iterable[RoundSize | None], faulty: int) -> RoundSize:
    """Return, for each size, the wish of the slowest witness for which a quorum must wait.

    That is the (f + 1)-th highest wish, and of the bits the (f + 1)-th lowest. The present sizes
    fill the wishes up to 2f + 1. So each result lies within the honest wishes and the present
    value, whichever of them a proposer lists.
    """
    rules = state.rules
    sizes = [wish for wish in wishes if wish is not None and wish.bits in rules.bit_widths]
    sizes += [state.sizing] * (2 * faulty + 1 - len(sizes))
    agreed = RoundSize(
        growth=sorted(size.growth for size in sizes)[-1 - faulty],
        bits=sorted(size.bits for size in sizes)[faulty],
        exchange_ms=sorted(size.exchange_ms for size in sizes)[-1 - faulty],
        has_early_steps=sum(size.has_early_steps for size in sizes) > faulty,
    )
    return replace(
        agreed,
        growth=max(1, min(agreed.growth, find_max_growth(rules))),
        exchange_ms=min(agreed.exchange_ms, rules.max_round_ms),
    )
