"""The size of a round: one rule chooses its bits and its growth from the time that rounds take.

    busy = planned training time * open rounds / turnaround

*Bits* is the size of an update per parameter, *growth* the multiplier on a round's samples, and the
*turnaround* the time from a round's opening to its close. `busy` is in permille throughout. A *step
up* means fewer bits or more growth, and a *step down* undoes one. The *head round* is the oldest
open one, `open_rounds[0]`.

If trainers wait in three rounds in a row, updates get fewer bits, provided that it helps. If they
are still not busy enough, rounds grow: in samples, and with MuLoCo in local steps too. Where there
is room, these steps are undone in reverse order (docs/concepts/round.md, "The size of a round").

The turnaround is the witnesses' median and ignores the f slowest trainers, so neither a straggler
nor a proposer can change the size.

A trainer that catches up must download updates faster than they are made, and no wait shows that.
So the same steps are taken for it by a schedule, for a bounded number of rounds.
"""

from __future__ import annotations

from dataclasses import replace
from statistics import median_low

from psyche_p2p.common.ids import PeerId
from psyche_p2p.coordinator.membership import with_accounts
from psyche_p2p.coordinator.state.integers import ceil_div
from psyche_p2p.coordinator.state.replicated import State
from psyche_p2p.coordinator.state.rules import Rules
from psyche_p2p.wire.messages import Role
from psyche_p2p.wire.records import WHOLE_PERMILLE, SealedRound, Sizing

MIN_ROUNDS = 64
"""The minimum number of rounds that growth must leave a run.

With fewer rounds, the run would lose more than the time that it saves.
"""
PROBE_INTERVAL_ROUNDS = 64
"""The number of rounds after a step up or a change of bits until a risky step down is tried."""
_MEASURED_ROUNDS = 3
"""The number of rounds that are measured before each decision.

Two would be too few: with overlap, one slow round prolongs the turnaround of two.
"""
_RARE_AUDITS_PERMILLE = 66
"""The audit fraction, in permille, up to which `busy` is not corrected for audits.

Up to this fraction, audits delay at most every third round, and the rule ignores one slow round.
"""
_MIN_GAIN_PERCENT = 4
"""The gain in `busy`, in percent, that fewer bits must bring to be kept: they cost quality."""
MAX_HELPED_ROUNDS = 128
"""The maximum number of rounds that are sized for one member's machines to catch up.

Each round that the member trains earns one back.
"""
_UNHELPED_ROUNDS = 4
"""The number of rounds before help with catching up begins. On a fast link they suffice."""
_HELP_STEP_ROUNDS = 12
"""The number of rounds between two doublings of the growth for a joiner: each costs quality."""
_MISSED_RENEWALS = 3
"""The number of join renewals that a catching-up trainer may miss before it counts as gone."""


def resize(state: State, sealed: SealedRound) -> State:
    """Measure the head round as it closes, and choose the size of the rounds that open next."""
    opened = state.open_rounds[0]
    old = state.sizing
    joiners = list_catching_up(state)
    state = _account_for_help(state, joiners, sealed)
    new = replace(old, catch_up_rounds=old.catch_up_rounds + 1 if joiners else 0)
    if is_helping(new) and sealed.closed.accepted:
        new = _help_catch_up(state, new, sealed)
    elif not opened.planned_ms:  # nothing is measured, so nothing else would undo the help
        new = replace(new, bits=new.bits_to_restore or new.bits, bits_to_restore=None)
    elif opened.round >= old.since_round:  # earlier rounds were opened at another size
        new = _follow_waits(state, new, sealed)
    if (new.bits, new.growth) == (old.bits, old.growth):
        return replace(state, sizing=new)
    return replace(
        state,
        sizing=replace(new, since_round=state.next_round, busy_permilles=()),
        usual_round_ms=_foresee_round_ms(state, new),
    )


def find_max_growth(rules: Rules) -> int:
    """Return the largest growth that the configuration and the token budget allow."""
    rounds = rules.total_samples // rules.batch_size
    return max(1, min(rules.max_growth, rounds // MIN_ROUNDS))


def list_catching_up(state: State) -> list[PeerId]:
    """Return the invited trainers that are trying to enter, and have not used up their help."""
    active = {member.peer for member in state.active_members}
    if len(active) >= state.rules.max_members:
        return []
    oldest_ms = state.time_ms - _MISSED_RENEWALS * state.patience_ms
    return [
        applicant.peer
        for applicant in state.applicants
        if Role.TRAINER in applicant.join.roles
        and applicant.peer not in active
        and applicant.join.nonce >= oldest_ms
        and _may_be_helped(state, applicant.peer)
    ]


def is_helping(sizing: Sizing) -> bool:
    """Return True if rounds are sized for a trainer that catches up."""
    return sizing.catch_up_rounds > _UNHELPED_ROUNDS


def _may_be_helped(state: State, peer: PeerId) -> bool:
    account = state.find_account(state.principal_of(peer))
    has_help_left = account is not None and account.helped_rounds < MAX_HELPED_ROUNDS
    return has_help_left and state.is_invited(peer)


def _account_for_help(state: State, joiners: list[PeerId], sealed: SealedRound) -> State:
    """Charge a round to the members that catch up, and refund one to those that trained in it.

    In a short run a round counts as several, so that a member's help covers at most half of the
    run.
    """
    samples = state.rules.batch_size * state.sizing.growth
    cost = ceil_div(2 * MAX_HELPED_ROUNDS * samples, state.rules.total_samples)
    changes = {state.principal_of(blob.trainer): -1 for blob in sealed.closed.accepted}
    # No refund while a machine waits, or the principal's work would buy a stuck delegate endless
    # help.
    for applicant in state.applicants:
        changes[state.principal_of(applicant.peer)] = 0
    for peer in joiners:
        changes[state.principal_of(peer)] = cost
    changed = []
    for peer, change in changes.items():
        account = state.find_account(peer)
        if change and account is not None and account.helped_rounds + change >= 0:
            changed.append(replace(account, helped_rounds=account.helped_rounds + change))
    return with_accounts(state, changed)


def _help_catch_up(state: State, sizing: Sizing, sealed: SealedRound) -> Sizing:
    """Take the fewest bits at once, and then double the growth every few rounds."""
    growth = sizing.growth
    is_step_due = (sizing.catch_up_rounds - _UNHELPED_ROUNDS) % _HELP_STEP_ROUNDS == 0
    if is_step_due and state.open_rounds[0].planned_ms:
        growth = min(2 * growth, _find_fitting_growth(state, _measure_busy(state, sealed)))
    # no measurement or deferred probe is kept, so the steps are undone as soon as there is room
    return Sizing(
        bits=state.rules.min_bits,
        growth=growth,
        since_round=sizing.since_round,
        catch_up_rounds=sizing.catch_up_rounds,
        bits_to_restore=sizing.bits_to_restore or sizing.bits,
    )


def _follow_waits(state: State, sizing: Sizing, sealed: SealedRound) -> Sizing:
    """Add the head round to the measurements, and take the step that they call for."""
    recent = (*sizing.busy_permilles, _measure_busy(state, sealed))
    sizing = replace(sizing, busy_permilles=recent[-_MEASURED_ROUNDS:])
    # No update came in time. More such rounds would drop the trainers, so shrink at once.
    if not sealed.closed.accepted and not _is_alone(state):
        least = replace(sizing, bits=state.rules.min_bits, growth=_halve(sizing.growth))
        return _defer_probe(state, replace(least, before_permille=0))
    return _choose(state, sizing) if len(recent) >= _MEASURED_ROUNDS else sizing


def _measure_busy(state: State, sealed: SealedRound) -> int:
    """Return the part of the head round that its trainers spent training, in permille."""
    if _is_alone(state):
        return WHOLE_PERMILLE
    planned_ms = state.open_rounds[0].planned_ms
    took_ms = state.time_ms - state.head_since_ms
    # With overlap a turnaround spans several rounds. It is 0 if the witnesses do not know it.
    round_ms = sealed.turnaround_ms // (state.rules.pipeline_depth + 1) or took_ms
    if state.rules.audit_permille > _RARE_AUDITS_PERMILLE:  # auditing is not waiting
        round_ms -= round_ms * state.rules.audit_permille // WHOLE_PERMILLE
    return max(1, WHOLE_PERMILLE * planned_ms // max(round_ms, planned_ms))


def _is_alone(state: State) -> bool:
    return sum(Role.TRAINER in member.join.roles for member in state.active_members) == 1


def _choose(state: State, sizing: Sizing) -> Sizing:
    """Take at most one step, given the measurements of enough rounds of one size."""
    rules = state.rules
    # A step up goes by the busiest round, so trainers must have waited in all of them.
    best = max(sizing.busy_permilles)
    # A script's evaluation holds up two rounds. With the median, the end of that pause would be
    # mistaken for a gain from fewer bits.
    busy = best if rules.is_scripted else median_low(sizing.busy_permilles)
    most = _find_fitting_growth(state, busy)

    # If the last step lowered the bits and trainers got no busier, it is taken back. After any
    # other step `before` is 0, which always counts as a gain.
    before = sizing.before_permille
    sizing = replace(sizing, before_permille=0)
    if not _is_gain(before, busy):
        return replace(sizing, bits=sizing.before_bits, futile_permille=before)
    if sizing.growth > most:
        return replace(sizing, growth=most)

    # After such a failure, fewer bits are tried again only once trainers are a tenth less busy.
    is_futile = sizing.futile_permille > 0 and 10 * best > 9 * sizing.futile_permille
    is_busy_under_two_thirds = 3 * busy < 2 * WHOLE_PERMILLE
    bits = rules.min_bits if is_busy_under_two_thirds else sizing.bits // 2
    # A machine that slows down looks like short waits. Those are not worth the quality that updates
    # of 1 bit (signs only) lose, so that step needs trainers to be below the aim.
    is_waiting = (best < rules.min_busy_permille) if bits == 1 else _is_gain(best, WHOLE_PERMILLE)
    if sizing.bits > rules.min_bits and is_waiting and not is_futile:
        tried = replace(sizing, bits=bits, before_bits=sizing.bits, before_permille=busy)
        return _defer_probe(state, tried)

    if best < rules.min_busy_permille and sizing.growth < most:
        growth = min(most, _find_needed_growth(state, busy))
        return _defer_probe(state, replace(sizing, growth=growth))
    return _step_down(state, sizing, busy)


def _is_gain(before: int, after: int) -> bool:
    return 100 * after >= (100 + _MIN_GAIN_PERCENT) * before


def _defer_probe(state: State, sizing: Sizing) -> Sizing:
    return replace(sizing, probe_round=state.next_round + PROBE_INTERVAL_ROUNDS)


def _step_down(state: State, sizing: Sizing, busy: int) -> Sizing:
    """Undo a step if there may be room. Without overlap, the waits show if there is."""
    aim = state.rules.min_busy_permille
    may_probe = busy >= aim and state.next_round >= sizing.probe_round
    if sizing.growth > 1:
        # Half the growth doubles the ratio of waiting to training. For a margin, even 2.5 times the
        # present ratio must not exceed the ratio at the aim.
        has_room = 5 * (WHOLE_PERMILLE - busy) * aim <= 2 * (WHOLE_PERMILLE - aim) * busy
        is_due = may_probe if state.rules.pipeline_depth else has_room
        return replace(sizing, growth=_halve(sizing.growth)) if is_due else sizing
    if may_probe and sizing.bits < state.rules.max_bits:
        raised = replace(sizing, bits=2 * sizing.bits, futile_permille=0)
        # Bits that were lowered only for a joiner come back without the wait between probes.
        if sizing.bits_to_restore is not None and raised.bits < sizing.bits_to_restore:
            return raised
        return _defer_probe(state, replace(raised, bits_to_restore=None))
    return sizing


def _find_needed_growth(state: State, busy: int) -> int:
    """Return the growth at which trainers are busy enough, if the exchange stays as long."""
    aim = state.rules.min_busy_permille
    growth = state.sizing.growth
    if state.rules.pipeline_depth:
        # With overlap a round lasts as long as its exchange, so `busy` is proportional to growth.
        return ceil_div(growth * aim, busy)
    # Without, the wait comes on top: the ratio of training to waiting is proportional to growth.
    return ceil_div(growth * (WHOLE_PERMILLE - busy) * aim, busy * (WHOLE_PERMILLE - aim))


def _find_fitting_growth(state: State, busy: int) -> int:
    """Return the largest allowed growth at which training and waiting fit the deadline."""
    planned_ms = state.open_rounds[0].planned_ms
    waiting_ms = planned_ms * (WHOLE_PERMILLE - busy) // busy
    training_ms = state.rules.max_planned_ms - waiting_ms
    fitting = state.sizing.growth * training_ms // planned_ms
    return max(1, min(find_max_growth(state.rules), fitting))


def _foresee_round_ms(state: State, new: Sizing) -> int:
    """Raise the usual duration before longer rounds, or slow trainers would miss the first ones."""
    old = state.sizing
    usual_ms = state.usual_round_ms
    if new.bits > old.bits:
        return 3 * usual_ms // 2
    added_ms = state.open_rounds[0].planned_ms * (new.growth - old.growth) // old.growth
    return usual_ms + max(0, added_ms)


def _halve(growth: int) -> int:
    return ceil_div(growth, 2)
