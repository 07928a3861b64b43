"""A witness outside the trainers' LAN, whose connection cannot carry their updates."""

import pytest
from lab.virtual.machine import Machine
from lab.virtual.scenes import ADAMW, ROUND_TOKENS, list_dropped, start_run
from lab.virtual.world import World

from psyche_p2p.common import events
from psyche_p2p.member.bandwidth import PROBE_ROUNDS
from psyche_p2p.observe.event_log import follow_events
from psyche_p2p.observe.run_history import fold_events

_ROUND_S = 4.0
_SLOW_MBIT = 0.25
_WIDE_MODEL = ("model.hidden_size=64", "model.intermediate_size=640", "optimizer.bits=4")
"""Its two updates of a round outweigh all other messages, and take about 5 s at `_SLOW_MBIT`."""


def start_slow(world: World, *changes: str) -> list[Machine]:
    """Start two trainers and a witness, and return once the witness has noticed its connection."""
    *trainers, witness = machines = start_run(world, (0, 0, None), *_WIDE_MODEL, *changes)
    for trainer in trainers:
        trainer.device.tokens_per_s = ROUND_TOKENS / 2 / _ROUND_S
    world.until_round(3)
    witness.link.mbit = _SLOW_MBIT
    world.until(lambda: witness.has_logged("Mbit/s from its peers"), 60)
    return machines


def test_witness_spares_its_connection_and_the_advised_one_suffices(world: World) -> None:
    *_, witness = start_slow(world, *ADAMW)
    (needed,) = witness.seen(events.BandwidthNeeded)
    world.pass_rounds(2)
    received_bytes = witness.link.received_bytes
    world.pass_rounds(PROBE_ROUNDS)
    assert witness.link.received_bytes - received_bytes < PROBE_ROUNDS * needed.round_bytes / 3
    assert not list_dropped(world)
    history = fold_events(follow_events(witness.options.event_log)).run_history
    assert history.verification.count_peer().rounds_attested < 8, "skipped rounds do not count"
    assert any("Mbit/s" in notice.reason for notice in history.notices)

    witness.link.mbit = needed.needed_mbit
    world.pass_rounds(PROBE_ROUNDS + 2)
    last_round = world.last_round
    world.pass_rounds(4)
    attested = {event.round for event in witness.seen(events.Attested, held=2)}
    assert attested.issuperset(range(last_round + 1, last_round + 4))


@pytest.mark.ci_cases("adamw-0")
@pytest.mark.parametrize("lost", [0, 1])
def test_run_survives_the_death_of_a_trainer(
    world: World, optimizer: tuple[str, ...], lost: int
) -> None:
    *trainers, _ = start_slow(world, "rounds.max_round_train_s=300", *optimizer)
    world.pass_rounds(5)  # a witness that had been silent all along would lose its vote now
    trainers.pop(lost).kill()
    last_round = world.last_round
    world.until(lambda: world.last_round >= last_round + 3, 60)
    world.until_training(*trainers)
    world.expect_one_root()
