"""The owner's amendments: when they take effect, and which ones the log refuses."""

from dataclasses import replace
from typing import Any

import pytest

from psyche_p2p.common.errors import Rejected
from psyche_p2p.common.ids import EpochIndex
from psyche_p2p.config.load import with_changes
from psyche_p2p.coordinator import State, decode_state, encode_state, learning_rate_from_bits
from psyche_p2p.coordinator.state.replicated import restore_state
from psyche_p2p.coordinator.state.rules import Rules, amend_rules, rules_of
from psyche_p2p.coordinator.state.schedule import compute_learning_rate
from psyche_p2p.wire import Phase
from psyche_p2p.wire.commands import OwnerCommand
from psyche_p2p.wire.messages import Amendment, OwnerAction, OwnerOrder
from tests.support.coordinator.world import World, identity, make_config

OWNER = identity(40)
CONFIG = make_config(
    run={"owner": OWNER.peer_id, "total_rounds": 6},
    schedule={"kind": "constant", "learning_rate": 0.5},
)
ROUND = CONFIG.round_tokens


def sign_amendment(world: World, signer: int = 40, **values: Any) -> OwnerCommand:
    order = OwnerOrder(OwnerAction.AMEND, world.state.owner_nonce + 1, None, Amendment(**values))
    return OwnerCommand(order, world.sign(identity(signer).peer_id, order).signature)


def amend(world: World, **values: Any) -> State:
    return world.decide(sign_amendment(world, **values))


def start(phase: Phase = Phase.TRAIN, rounds: int = 2) -> World:
    world = World.start(CONFIG)
    world.run_until(phase, rounds=rounds)
    return world


@pytest.mark.slow
@pytest.mark.parametrize(
    ("phase", "rounds"),
    [(Phase.WARMUP, 0), (Phase.TRAIN, 2), (Phase.TRAIN, 5), (Phase.COOLDOWN, 6)],
)
def test_run_of_one_epoch_is_extended_at_any_time_before_its_end(phase: Phase, rounds: int) -> None:
    world = start(phase, rounds)
    amend(world, total_tokens=10 * ROUND)
    world.run_until(Phase.FINISHED)
    assert (world.state.closed_count, world.state.trained_tokens) == (10, 10 * ROUND)
    assert decode_state(encode_state(world.state), CONFIG) == world.state


def test_open_rounds_keep_the_old_rate_and_later_ones_get_the_new() -> None:
    world = start()
    opened, rates = world.state.next_round, {}
    state = amend(world, learning_rate=0.25)
    assert decode_state(encode_state(state), CONFIG).rules.schedule.learning_rate == 0.5
    while world.state.phase is not Phase.FINISHED:
        if not world.step():
            world.wait(0.5)
        for closed in world.state.closed_rounds:
            rates[closed.round] = learning_rate_from_bits(closed.learning_rate_bits)
    assert list(rates.values()) == [0.5] * opened + [0.25] * (6 - opened)
    assert 2 < opened < 6


@pytest.mark.slow
def test_reduced_budget_is_met_exactly_although_samples_were_returned() -> None:
    world = start(rounds=1)
    world.busy.add(identity(1).peer_id)
    total = (world.state.next_round * ROUND) + 128
    amend(world, total_tokens=total)
    world.run_until(Phase.WAITING_FOR_MEMBERS)
    returned = sum(batch.size for batch in world.state.returned_batches)
    assert returned > 1
    total = world.state.trained_tokens + 128
    assert [batch.size for batch in amend(world, total_tokens=total).returned_batches] == [1]
    world.busy.clear()
    world.run_until(Phase.FINISHED)
    assert world.state.trained_tokens == total


@pytest.mark.slow
@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"signer": 1, "total_tokens": 10 * ROUND}, "did not sign this OwnerOrder"),
        ({"epoch": 9, "learning_rate": 0.1}, "the log chooses"),
        ({"total_tokens": 2 * ROUND}, "are spent or being trained on; the budget is the run's"),
        ({"total_tokens": 1 << 60}, "choose"),
        ({"learning_rate": 1e300}, "choose one above 0"),
        ({"learning_rate": -1.0}, "choose one above 0"),
        ({"max_speed_ratio": 1 << 60}, "choose 0, which lifts the cap"),
        ({}, "changes nothing"),
    ],
)
def test_bad_amendment_is_refused(values: dict[str, Any], message: str) -> None:
    with pytest.raises(Rejected, match=message):
        amend(start(), **values)


@pytest.mark.slow
def test_amendment_cannot_be_replayed_altered_or_follow_the_end() -> None:
    world = start()
    command = sign_amendment(world, learning_rate=0.25)
    altered = replace(command.order, amendment=Amendment(learning_rate=0.125))
    with pytest.raises(Rejected, match="did not sign"):
        world.decide(replace(command, order=altered))
    world.decide(command)
    with pytest.raises(Rejected, match="not newer than the owner's last; give it anew"):
        world.decide(command)
    world.run_until(Phase.FINISHED)
    with pytest.raises(Rejected, match=r"finished.*psyche-peer run continue"):
        amend(world, total_tokens=10 * ROUND)


DECAYING = make_config(
    run={"owner": OWNER.peer_id, "total_rounds": 100},
    schedule={"kind": "warmup_stable_decay", "warmup_rounds": 5, "decay_rounds": 20},
)


def test_decay_keeps_its_share_of_the_budget_on_every_peer() -> None:
    world = World.start(DECAYING)
    # At six rounds the warmup leaves room for only one of decay, which later budgets must not show.
    for rounds, decay_rounds in ((1000, 200), (10, 2), (6, 1), (100, 20)):
        before = world.state.rules
        state = amend(world, total_tokens=rounds * ROUND)
        assert state.rules.schedule.decay_tokens == decay_rounds * ROUND
        assert decode_state(encode_state(state), DECAYING).rules == state.rules
        assert restore_state(encode_state(state), before).rules == state.rules
    with pytest.raises(Rejected, match=f"choose at least {5 * ROUND:,}"):
        amend(world, total_tokens=4 * ROUND)


@pytest.mark.parametrize(
    ("first", "rounds", "decay_rounds"), [(60, 460, 200), (90, 100, 20), (90, 200, 120)]
)
def test_decay_of_a_successor_scales_with_its_own_budget(
    first: int, rounds: int, decay_rounds: int
) -> None:
    resume = {"resume.tokens": first * ROUND, "resume.param_root": "00" * 32}
    rules = rules_of(with_changes(DECAYING, resume))
    amended = amend_rules(rules, [Amendment(total_tokens=rounds * ROUND)], EpochIndex(0))
    assert amended.schedule.decay_tokens == decay_rounds * ROUND


LINEAR = make_config(
    run={"owner": OWNER.peer_id, "total_rounds": 1000},
    schedule={"kind": "linear", "learning_rate": 1.0, "warmup_rounds": 0, "final_ratio": 0.0},
)


def compute_rate(rules: Rules, index: int) -> float:
    tokens = range(index * ROUND, (index + 1) * ROUND)
    return float(compute_learning_rate(rules.schedule, rules.total_tokens, tokens))


def continue_linear(earlier: Rules, rounds: int) -> Rules:
    """Return the rules of a finished run's successor, which has so many more rounds."""
    total = earlier.total_tokens + rounds * ROUND
    changes = {
        "resume.tokens": earlier.total_tokens,
        "resume.param_root": "00" * 32,
        "run.total_tokens": total,
        "schedule.decay_tokens": earlier.restart_decay(earlier.total_tokens, total),
    }
    return rules_of(with_changes(LINEAR, changes))


def test_linear_decay_follows_the_line_of_an_amended_budget() -> None:
    rules = amend(World.start(LINEAR), total_tokens=2000 * ROUND).rules
    assert [compute_rate(rules, index) for index in (500, 1000, 1999)] == [0.75, 0.5, 0.0005]


@pytest.mark.parametrize(("rounds", "first_rate"), [(10, 0.1), (110, 0.1), (250, 0.2), (1000, 0.5)])
def test_linear_successor_decays_over_its_own_tokens(rounds: int, first_rate: float) -> None:
    rules = continue_linear(rules_of(LINEAR), rounds)
    assert compute_rate(rules, 1000) == first_rate
    assert compute_rate(rules, 1000 + rounds // 2) == first_rate / 2
    assert compute_rate(continue_linear(rules, 2), 1000 + rounds) == 0.1


def test_amended_linear_successor_keeps_the_start_of_its_line() -> None:
    rules = continue_linear(rules_of(LINEAR), 10)
    amended = amend_rules(rules, [Amendment(total_tokens=1090 * ROUND)], EpochIndex(0))
    assert [compute_rate(amended, index) for index in (1000, 1045)] == [0.5, 0.25]
