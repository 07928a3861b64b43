"""Helpers that start a run in mid-training and close its head round."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from psyche_p2p.common.ids import PeerId
from psyche_p2p.coordinator import Signed, State
from psyche_p2p.coordinator.proposal import make_close_round
from psyche_p2p.wire import Phase
from psyche_p2p.wire.commands import CloseRound
from psyche_p2p.wire.records import OpenRound
from tests.support.coordinator.world import (
    World,
    make_commitment,
    make_config,
)


def in_training(peers: int = 4, rounds: int = 0, **sections: Any) -> World:
    world = World.start(make_config(**sections), peers)
    world.run_until(Phase.TRAIN, rounds=rounds)
    return world


def head(world: World) -> OpenRound:
    opened = world.state.head_round
    assert opened is not None
    return opened


def close(world: World, **changes: Any) -> CloseRound:
    return replace(make_close_round(world.state, head(world), world.statements()), **changes)


def with_usual_round(state: State, usual_ms: int) -> State:
    """Return a state whose usual round takes this long, nearly all of it for training."""
    exchange_ms = min(1, usual_ms)
    sizing = replace(state.sizing, exchange_ms=exchange_ms)
    timed = replace(state, planned_ms=usual_ms, sizing=sizing)
    return replace(timed, planned_ms=2 * usual_ms - timed.usual_round_ms)


def holding(world: World, witness: PeerId, commitments: Sequence[Signed]) -> Signed:
    held = [(signed.sender, signed.message) for signed in commitments]
    return world.sign(witness, world.attestation(head(world), held, witness))


def commitments_of(world: World) -> list[Signed]:
    opened = head(world)
    return [
        world.sign(slot.trainer, make_commitment(world.state, opened, slot))
        for slot in opened.slots
    ]


def close_without(world: World, missing: PeerId, *, is_heard: bool = True) -> State:
    """Close the head round, whose witnesses have all given up on one trainer.

    Unless `is_heard`, that trainer attests nothing either.
    """
    opened = head(world)
    updates = [
        (each.sender, each.message) for each in commitments_of(world) if each.sender != missing
    ]
    attestations = []
    for witness in opened.committee:
        if witness == missing and not is_heard:
            continue
        said = replace(world.attestation(opened, updates, witness), is_deserted=True)
        attestations.append(world.sign(witness, said))
    statements = replace(world.statements(), attestations=tuple(attestations))
    return world.decide(make_close_round(world.state, opened, statements))


def points_of(world: World, peer: PeerId) -> int:
    account = world.state.find_account(peer)
    assert account is not None
    return account.epoch_points
