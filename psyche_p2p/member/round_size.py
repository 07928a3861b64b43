"""The sizes that a witness asks for: a policy, of which the log enforces only the bounds.

A round's *exchange* is the time from a finished update to the weights that include it. Rounds grow
until they train for a fixed number of exchanges, at the speeds of the present members. On slow
connections, an audit's turn and early steps then hide the exchange, and updates get fewer bits
(docs/concepts/round.md, "The size of a round").

The exchange does not depend on the round's size, and includes no wait for a late trainer. So a
straggler cannot lengthen it, and a larger round does not call for a still larger one.
"""

import math
from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import median_low

from psyche_p2p.common.ids import PeerId
from psyche_p2p.config.optimizers import COARSE_BITS
from psyche_p2p.coordinator import State
from psyche_p2p.coordinator.assignment import plan_round
from psyche_p2p.coordinator.epochs import count_entry_places, list_enterable
from psyche_p2p.coordinator.shares import SharePlan, estimate_alone_ms, list_sharing
from psyche_p2p.coordinator.sizes import find_max_growth
from psyche_p2p.coordinator.state.rules import Rules
from psyche_p2p.wire.messages import Role, RoundSize
from psyche_p2p.wire.records import WHOLE_PERMILLE, OpenRound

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
_MEASURED_ROUNDS = 3
_SLOW_TRANSFER = 0.08
"""The share of an ungrown round from which a transfer gets fewer bits, which then save 4%."""
_SLOW_HIDDEN_TRANSFER = 0.8
"""The same for overlapping gradients, whose transfer hides behind the next round's training."""
_USEFUL_SHRINK = 0.8
"""A transfer that fewer bits do not shorten to this share is mostly latency."""
_MIN_LASTING_BITS = 2
"""The fewest bits per parameter that keep a recipe's quality. One bit keeps only signs, which costs
a small classifier several percentage points of accuracy (tests/nightly/optim/test_bits.py)."""
_MIN_COARSE_TRAINERS = 14
"""The effective number of trainers whose mean averages out the errors of coarse updates."""
_UNHELPED_ROUNDS = 4
"""The rounds before help with catching up begins. On a fast link they suffice."""
_HELP_STEP_ROUNDS = 12
"""The rounds between two doublings of the growth for a joiner: each costs quality."""
MAX_HELPED_ROUNDS = 128
"""The most rounds that are sized for one joiner. Each round that it trains earns one back."""


@dataclass(frozen=True, slots=True)
class Exchange:
    """The duration of a round's exchange."""

    total_ms: float
    transfer_ms: float
    """The part of it in which updates are downloaded."""


def compute_turn_ms(rules: Rules, training_ms: float) -> float:
    """Return the time for which every trainer audits after an update that took `training_ms`."""
    return training_ms * rules.audit_permille / (WHOLE_PERMILLE - rules.audit_permille)


def measure_transfer_ms(opened: OpenRound, downloads_ms: Sequence[int]) -> int:
    """Return the time in which a round's updates arrive, given that of each download.

    f trainers may serve slowly on purpose. But honest updates also queue on shared links, so the f
    longest cannot be ignored: each of them counts, but for no more than the others took per update.
    """
    longest = sorted(downloads_ms, reverse=True)
    faulty = opened.fault_bound
    others = longest[faulty:]
    if not others:
        return 0
    # By the slots, so that withholding updates does not raise the limit. One slot may be ours.
    per_update_ms = others[0] // max(len(others), len(opened.slots) - faulty - 1)
    return min(longest[0], others[0] + faulty * per_update_ms)


def choose_lasting_bits(rules: Rules, shares: Sequence[int] = (1,)) -> float:
    """Return the fewest bits that are worth their cost in quality, for trainers of these shares."""
    # The effective number of trainers is rounded, since equal machines' shares differ a little.
    are_many = 2 * sum(shares) ** 2 > (2 * _MIN_COARSE_TRAINERS - 1) * sum(s * s for s in shares)
    if are_many and COARSE_BITS in rules.bit_widths:
        return COARSE_BITS
    return min(max(rules.min_bits, _MIN_LASTING_BITS), rules.max_bits)


def choose_growth(
    rules: Rules,
    growth: int,
    training_ms: float,
    exchange: Exchange,
    waiting_exchanges: float = _WAITING_EXCHANGES,
    least: int = 1,
) -> tuple[int, float]:
    """Return the growth of later rounds, and the time that their early steps would fill.

    A round of the present `growth` trains for `training_ms`.
    """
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
        # Shorter rounds would keep the GPUs busy too, but they cause more traffic. A round of one
        # local step could not take any early.
        target = max(rules.target_growth, _LEAST_SHARE * limit, 2 / rules.local_steps)
        needed = max(min(needed, target), _OVERLAPPING_EXCHANGES * growth_per_exchange)
        hidden_ms = _EARLY_MARGIN * exchange.total_ms
    # A size that is about right stays, so that noise does not change it in every round.
    if not 15 / 16 * needed <= growth <= math.ceil(9 / 8 * needed):
        growth = math.ceil(needed)
    # A round without early steps must meet its deadline too, such as a period's first.
    fitting = int((rules.max_planned_ms - exchange.total_ms) / configured_ms)
    growth = max(1, min(max(growth, least), fitting, limit))
    return growth, max(0.0, hidden_ms - compute_turn_ms(rules, growth * configured_ms))


def predict_size(
    rules: Rules, estimate_training_ms: Callable[[int], float], exchange: Exchange
) -> tuple[int, int]:
    """Return the growth at which a run of several trainers settles, and its usual early steps.

    A plan counts on at most three quarters of the steps being early, though trainers may take more.

    Args:
        estimate_training_ms: Gives the training time of a round of some growth.
    """
    growth = 1
    early_ms = 0.0
    for _ in range(_MAX_SETTLING_ROUNDS):
        growth, early_ms = choose_growth(rules, growth, estimate_training_ms(growth), exchange)
    if not rules.has_local_steps:
        return growth, int(rules.may_overlap)
    steps = rules.count_local_steps(rules.batch_size * growth)
    return growth, min(math.ceil(steps * early_ms / estimate_training_ms(growth)), 3 * steps // 4)


class RoundSizer:
    """Estimates the exchange from this peer's own clock, and derives the sizes that it asks for."""

    def __init__(self) -> None:
        self._estimate: Exchange | None = None
        self._last = Exchange(0, 0)
        """The last closed round's own times."""
        self._measured_rounds = 0
        self._closing_ms = deque[int](maxlen=_MEASURED_ROUNDS)
        """The time from the last update to the close, in each of the last complete rounds."""
        self._applying_ms = deque[int](maxlen=_MEASURED_ROUNDS)
        self._unapplied_since_ms: int | None = None
        self._bits = _BitChooser()
        self._helped_rounds = Counter[PeerId]()
        self._catch_up_rounds = 0
        """The number of rounds in a row in which some trainer was catching up."""

    def on_closed(self, state: State, now_ms: int) -> None:
        """Note a round's close, and count it against the trainers that are catching up."""
        self._unapplied_since_ms = now_ms
        joiners = [p for p in list_catching_up(state) if self._helped_rounds[p] < MAX_HELPED_ROUNDS]
        self._catch_up_rounds = self._catch_up_rounds + 1 if joiners else 0
        # In a short run a round counts as several, so that the help covers at most half of the run.
        rounds = state.rules.total_samples / (state.rules.batch_size * state.sizing.growth)
        self._helped_rounds.update(
            dict.fromkeys(joiners, math.ceil(2 * MAX_HELPED_ROUNDS / rounds))
        )
        accepted = (blob for closed in state.closed_rounds[-1:] for blob in closed.accepted)
        self._helped_rounds -= Counter(blob.trainer for blob in accepted)

    def on_applied(self, now_ms: int) -> None:
        """Note that the local weights include all closed rounds."""
        if self._unapplied_since_ms is not None:
            self._applying_ms.append(now_ms - self._unapplied_since_ms)
            self._unapplied_since_ms = None

    def record(self, bits: float, transfer_ms: int, closing_ms: int | None) -> None:
        """Include a closed round's times in the estimate."""
        if closing_ms is not None:
            self._closing_ms.append(closing_ms)
        self._estimate = self._include(transfer_ms)
        self._last = self._measure(transfer_ms)
        self._measured_rounds += 1
        self._bits.record(bits, transfer_ms)

    def choose(self, state: State, transfer_ms: int) -> RoundSize | None:
        """Return the sizes to ask for in a round with this transfer; None if they are unknown."""
        if self._estimate is None and transfer_ms < _MAX_WARMING_MS:
            return None
        rules = state.rules
        trainers = list_sharing(state)
        plan = plan_round(state, trainers)
        exchange = self._include(transfer_ms)
        exchange_ms = max(1, min(round(exchange.total_ms), rules.max_round_ms))
        is_helping = self._catch_up_rounds > _UNHELPED_ROUNDS
        if not plan.planned_ms or (len(trainers) == 1 and not is_helping):
            return RoundSize(1, rules.min_bits if is_helping else rules.max_bits, exchange_ms)
        # A joiner must download updates faster than they are made, and no wait shows that.
        doublings = max(0, self._catch_up_rounds - _UNHELPED_ROUNDS) // _HELP_STEP_ROUNDS
        # The plan is scaled, since the deadline may have cut it.
        training_ms = plan.planned_ms * plan.samples / plan.assigned_samples
        waiting = _count_waiting_exchanges(state, plan)
        growth = state.sizing.growth
        wanted, early_ms = choose_growth(
            rules, growth, training_ms, exchange, waiting, 2**doublings
        )
        lasting_bits = choose_lasting_bits(rules, [share for _, share in plan.list_shares()])
        bits = self._bits.choose(state, training_ms / growth, transfer_ms, lasting_bits)
        if is_helping:
            bits = lasting_bits if rules.has_local_steps else rules.min_bits
        return RoundSize(wanted, bits, exchange_ms, has_early_steps=early_ms > 0)

    def _measure(self, transfer_ms: int) -> Exchange:
        # Byzantine reducers and proposers can delay a close. Sums are smaller than the updates.
        closing_ms = min(min(self._closing_ms, default=0), 2 * transfer_ms + _CLOSING_LEEWAY_MS)
        return Exchange(transfer_ms + closing_ms + min(self._applying_ms, default=0), transfer_ms)

    def _include(self, transfer_ms: int) -> Exchange:
        """Return the estimate after one more round."""
        known = self._estimate
        measured = self._measure(transfer_ms)
        if known is None or (self._measured_rounds == 1 and measured.total_ms < known.total_ms):
            return measured
        return Exchange(
            _smooth(known.total_ms, self._last.total_ms, measured.total_ms),
            _smooth(known.transfer_ms, self._last.transfer_ms, measured.transfer_ms),
        )


class _BitChooser:
    """Asks for fewer bits while transfers are slow, provided that it shortens them."""

    def __init__(self) -> None:
        self._bits = 0.0
        self._transfers_ms = deque[int](maxlen=_MEASURED_ROUNDS)
        """Those of the last rounds, all of which had `_bits`."""
        self._before: tuple[float, int] | None = None
        """The bits and the transfer before the last decrease, until it is known to have helped."""

    def record(self, bits: float, transfer_ms: int) -> None:
        typical_ms = self._find_typical_ms()
        if bits != self._bits:
            if bits < self._bits and typical_ms is not None:
                self._before = self._bits, typical_ms
            self._bits = bits
            self._transfers_ms.clear()
        self._transfers_ms.append(transfer_ms)
        if self._before is not None and (typical_ms := self._find_typical_ms()) is not None:
            _, before_ms = self._before
            # If fewer bits did not help, they are tried again once transfers have changed.
            if not _USEFUL_SHRINK * before_ms < typical_ms < before_ms / _USEFUL_SHRINK:
                self._before = None

    def _find_typical_ms(self) -> int | None:
        is_known = len(self._transfers_ms) == _MEASURED_ROUNDS
        return median_low(self._transfers_ms) if is_known else None

    def choose(self, state: State, ungrown_ms: float, last_ms: int, lasting_bits: float) -> float:
        """Return the log's bits, or the next width. `last_ms` is the open round's transfer."""
        rules = state.rules
        bits = state.sizing.bits
        fewer = max((width for width in rules.bit_widths if width < bits), default=bits)
        more = min((width for width in rules.bit_widths if width > bits), default=bits)
        spare_ms = rules.max_round_ms - ungrown_ms
        if 1.25 * last_ms > spare_ms:  # a missed deadline loses the round's work
            return fewer
        typical_ms = self._find_typical_ms()
        if typical_ms is None or bits != self._bits:
            return bits
        least = lasting_bits if self._before is None else max(lasting_bits, self._before[0])
        is_hidden = rules.may_overlap and not rules.has_local_steps
        share = _SLOW_HIDDEN_TRANSFER if is_hidden else _SLOW_TRANSFER
        slow_ms = max(share * ungrown_ms, _MIN_SLOW_TRANSFER_MS)
        if min(self._transfers_ms) >= slow_ms and fewer >= least:
            return fewer
        has_room = bits < least or 2 * max(self._transfers_ms) < slow_ms
        return more if has_room and 3 * typical_ms <= spare_ms else bits


def list_catching_up(state: State) -> list[PeerId]:
    """Return the trainers that could enter, and have renewed their joins lately."""
    if not count_entry_places(state):
        return []
    oldest_ms = state.time_ms - 3 * state.patience_ms
    return [
        peer
        for peer, applicant in list_enterable(state).items()
        if Role.TRAINER in applicant.join.roles and applicant.join.nonce >= oldest_ms
    ]


def _count_waiting_exchanges(state: State, plan: SharePlan) -> float:
    """Return more exchanges than usual if the wait would cost what the slower machines add."""
    alone_ms = estimate_alone_ms(state, plan)
    if alone_ms is None:
        return _WAITING_EXCHANGES
    saved_ms = max(1, alone_ms - plan.planned_ms)
    return min(max(plan.planned_ms / saved_ms, _WAITING_EXCHANGES), _MAX_WAITING_EXCHANGES)


def _smooth(known_ms: float, last_ms: float, measured_ms: float) -> float:
    """Move halfway to a measurement. A single slow round may be a fluke, and adds a quarter."""
    return (known_ms + min(measured_ms, max(1.5 * known_ms, last_ms))) / 2
