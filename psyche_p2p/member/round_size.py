"""The round size that a witness asks for: a policy, of which the log enforces only the bounds.

A round's *exchange* is the time from a finished update to the weights that include it. Rounds grow
until they train for a fixed number of exchanges, at the speeds of the present members. On slow
connections, an audit's turn and early steps then hide the exchange (docs/concepts/round.md, "The
size of a round").

The exchange does not depend on the round's size, and includes no wait for a late trainer. So a
straggler cannot lengthen it, and a larger round does not call for a still larger one.
"""

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.assignment import count_early_steps, plan_round
from psyche_p2p.coordinator.planner import find_max_growth
from psyche_p2p.coordinator.shares import list_sharing
from psyche_p2p.coordinator.state.rules import Rules
from psyche_p2p.coordinator.timing import is_alone
from psyche_p2p.wire.messages import RoundSize
from psyche_p2p.wire.records import WHOLE_PERMILLE

_WAITING_EXCHANGES = 6
"""The exchanges for which a round trains if its trainers then wait: they are busy 86% of the time.
"""
_MAX_WAITING_EXCHANGES = 19
"""The same for 95% of the time. Beyond that, a little more would take much larger rounds."""
_OVERLAPPING_EXCHANGES = 2
"""The exchanges with early steps. Three keep GPUs no busier, and a larger batch costs quality."""
_LEAST_SHARE = 1 / 4
"""The share of the batch limit below which early steps do not shorten a round.

In very short rounds, a peer that catches up and shares the connections makes updates miss them.
"""
_EARLY_MARGIN = 1.2
"""The exchanges that an audit's turn and the early steps last together.

An exchange varies, and storing an update adds to it.
"""
_NEGLIGIBLE_EXCHANGE = 1 / 8
"""An exchange below this share of the training time is not worth the cost of early steps."""
_MIN_SLOW_TRANSFER_MS = 100
"""With shorter downloads, the exchange is mostly work for the CPU, which training may need too."""
_MAX_WARMING_MS = 20_000
"""A first round also opens connections and warms up caches, so a shorter transfer tells nothing."""
_CLOSING_LEEWAY_MS = 1000
_MAX_SETTLING_ROUNDS = 8


@dataclass(frozen=True, slots=True)
class Exchange:
    """The duration of a round's exchange."""

    total_ms: float
    transfer_ms: float
    """The part of it in which updates are downloaded."""


def compute_turn_ms(rules: Rules, training_ms: float) -> float:
    """Return the time for which every trainer audits after an update that took `training_ms`."""
    return training_ms * rules.audit_permille / (WHOLE_PERMILLE - rules.audit_permille)


def choose_size(
    rules: Rules,
    growth: int,
    training_ms: float,
    exchange: Exchange,
    waiting_exchanges: float = _WAITING_EXCHANGES,
) -> RoundSize:
    """Return the size for later rounds, given that one of this growth trains for `training_ms`."""
    configured_ms = training_ms / growth
    limit = find_max_growth(rules)
    growth_per_exchange = exchange.total_ms / configured_ms
    is_slow = (
        exchange.transfer_ms >= _MIN_SLOW_TRANSFER_MS
        and growth_per_exchange >= _NEGLIGIBLE_EXCHANGE
    )
    needed = waiting_exchanges * growth_per_exchange
    hidden_ms = 0.0
    if rules.may_overlap and not rules.has_local_steps:
        # Two rounds are in flight, so a round lasts (training + exchange) / 2. Trainers are then
        # as busy with e / (e + 2) exchanges as waiting trainers are with e.
        needed /= waiting_exchanges + 2
    elif rules.may_overlap and is_slow:
        # A round of one local step cannot take any early.
        least = min(needed, max(_LEAST_SHARE * limit, 2 / rules.local_steps))
        needed = max(least, _OVERLAPPING_EXCHANGES * growth_per_exchange)
        hidden_ms = _EARLY_MARGIN * exchange.total_ms
    # A size that is about right stays, so that noise does not change it in every round.
    if not 15 / 16 * needed <= growth <= math.ceil(9 / 8 * needed):
        growth = math.ceil(needed)
    # A round without early steps must meet its deadline too, such as a period's first.
    fitting = int((rules.max_planned_ms - exchange.total_ms) / configured_ms)
    growth = max(1, min(growth, fitting, limit))
    early_ms = round(hidden_ms - compute_turn_ms(rules, growth * configured_ms))
    return RoundSize(growth, max(0, min(early_ms, rules.max_round_ms)))


def predict_size(
    rules: Rules, estimate_training_ms: Callable[[int], float], exchange: Exchange
) -> tuple[int, int]:
    """Return the growth at which a run of several trainers settles, and its rounds' early steps.

    Args:
        estimate_training_ms: Gives the training time of a round of some growth.
    """
    size = RoundSize(growth=1)
    for _ in range(_MAX_SETTLING_ROUNDS):
        size = choose_size(rules, size.growth, estimate_training_ms(size.growth), exchange)
    steps = rules.count_local_steps(rules.batch_size * size.growth)
    planned_ms = math.ceil(estimate_training_ms(size.growth))
    return size.growth, count_early_steps(rules, steps, planned_ms, size.early_ms)


class RoundSizer:
    """Estimates the exchange from this peer's own clock, and derives the size that it asks for."""

    def __init__(self) -> None:
        self._estimate: Exchange | None = None
        self._measured_rounds = 0
        self._applying_ms = deque[int](maxlen=3)
        """The time that this peer took to apply each of the last rounds."""
        self._unapplied_since_ms: int | None = None

    def on_closed(self, now_ms: int) -> None:
        self._unapplied_since_ms = now_ms

    def on_applied(self, now_ms: int) -> None:
        """Note that the local weights include all closed rounds."""
        if self._unapplied_since_ms is not None:
            self._applying_ms.append(now_ms - self._unapplied_since_ms)
            self._unapplied_since_ms = None

    def record(self, transfer_ms: int, closing_ms: int) -> None:
        """Include a closed round's times in the estimate."""
        self._estimate = self._include(transfer_ms, closing_ms)
        self._measured_rounds += 1

    def choose(self, state: State, transfer_ms: int, closing_ms: int) -> RoundSize | None:
        """Return the size to ask for in an open round with these times; None if it is unknown."""
        plan = plan_round(state, list_sharing(state))
        if is_alone(state) or not plan.planned_ms:
            return RoundSize(growth=1)
        if self._estimate is None and transfer_ms < _MAX_WARMING_MS:
            return None
        # The plan is scaled, since the deadline may have cut it.
        training_ms = plan.planned_ms * plan.samples / plan.assigned_samples
        exchange = self._include(transfer_ms, closing_ms)
        waiting_exchanges = _count_waiting_exchanges(state)
        return choose_size(
            state.rules, state.sizing.growth, training_ms, exchange, waiting_exchanges
        )

    def _include(self, transfer_ms: int, closing_ms: int) -> Exchange:
        """Return the estimate after one more round.

        Args:
            closing_ms: The time from its last update to its close, for sums and consensus.
        """
        # Byzantine reducers and proposers can delay a close. Sums are smaller than the updates.
        closing_ms = min(closing_ms, 2 * transfer_ms + _CLOSING_LEEWAY_MS)
        total_ms = transfer_ms + closing_ms + min(self._applying_ms, default=0)
        known = self._estimate
        if known is None or (self._measured_rounds == 1 and total_ms < known.total_ms):
            return Exchange(total_ms, transfer_ms)
        return Exchange(_smooth(known.total_ms, total_ms), _smooth(known.transfer_ms, transfer_ms))


def _count_waiting_exchanges(state: State) -> float:
    """Return more exchanges than usual if the wait would cost what the slower machines add."""
    timing = state.sizing.timings[-1] if state.sizing.timings else None
    if timing is None or timing.alone_ms is None:
        return _WAITING_EXCHANGES
    saved_ms = max(1, timing.alone_ms - timing.planned_ms)
    return min(max(timing.planned_ms / saved_ms, _WAITING_EXCHANGES), _MAX_WAITING_EXCHANGES)


def _smooth(known_ms: float, measured_ms: int) -> float:
    """Move halfway to a measurement, but rise by at most a quarter: a round may be a fluke."""
    known_ms = max(1, known_ms)  # or an estimate of 0 could never rise
    return (known_ms + min(measured_ms, 1.5 * known_ms)) / 2
