"""Amendments: the owner changes the token budget, the learning rate or the cap on speeds.

Rules change only between epochs, when no round is open. Every round records its own learning rate,
so audits and peers that catch up replay old rounds at the old rate.
"""

from dataclasses import replace

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import EpochIndex
from psyche_p2p.config.fields import MAX_FLOAT, MAX_INTEGER, MAX_SPEED_RATIO
from psyche_p2p.coordinator.state.budget import find_position, trim_returned
from psyche_p2p.coordinator.state.replicated import State
from psyche_p2p.coordinator.state.rules import amend_rules
from psyche_p2p.wire.messages import Amendment, Phase

_MAX_AMENDMENTS = 256
_CONTINUE = "train on in a new run: psyche-peer run continue RUN --more-tokens N"


def amend(state: State, amendment: Amendment) -> State:
    """Record an amendment for the next epoch, and end the current one after its open rounds."""
    if state.phase is Phase.FINISHED:
        raise Rejected("the run is finished, and its log takes no more blocks", _CONTINUE)
    if len(state.amendments) >= _MAX_AMENDMENTS:
        raise Rejected(f"the run has had {_MAX_AMENDMENTS} amendments", _CONTINUE)
    if amendment.epoch is not None:
        raise Rejected("the log chooses an amendment's epoch")
    _require_possible(state, amendment)
    has_begun = state.phase in (Phase.TRAIN, Phase.COOLDOWN)
    epoch = EpochIndex(state.epoch + 1) if has_begun else state.epoch
    noted = replace(
        state,
        amendments=(*state.amendments, replace(amendment, epoch=epoch)),
        is_ending=state.is_ending or has_begun,
    )
    return noted if has_begun else enact_amendments(noted)


def enact_amendments(state: State) -> State:
    """Between epochs: put the recorded amendments into the rules."""
    if not state.amendments:
        return state
    rules = amend_rules(state.rules, state.amendments, state.epoch)
    return trim_returned(replace(state, rules=rules))


def _require_possible(state: State, amendment: Amendment) -> None:
    rules = state.rules
    tokens = amendment.total_tokens
    rate = amendment.learning_rate
    ratio = amendment.max_speed_ratio
    if tokens is None and rate is None and ratio is None:
        raise Rejected("this amendment changes nothing")
    if ratio is not None and ratio > MAX_SPEED_RATIO:
        raise Rejected(f"a speed ratio of {ratio:,}", "choose 0, which lifts the cap")
    spent = find_position(state) * rules.sequence_length
    least = max(spent + 1, rules.schedule.warmup_tokens)
    if tokens is not None and not least <= tokens <= MAX_INTEGER:
        bound = f"at least {least:,}" if tokens < least else f"at most {MAX_INTEGER:,}"
        raise Rejected(
            f"a budget of {tokens:,} tokens, of which {spent:,} are spent or being trained on",
            f"the budget is the run's total: choose {bound}",
        )
    if rate is not None and not 0 < rate <= MAX_FLOAT:
        raise Rejected(f"a learning rate of {rate:g}", f"choose one above 0, up to {MAX_FLOAT:g}")
