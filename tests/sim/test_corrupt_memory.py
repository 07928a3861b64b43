"""A peer whose memory fails: it finds out by itself, takes the others' parameters, and goes on."""

from __future__ import annotations

from dataclasses import replace
from functools import lru_cache

import pytest
from lab.sim.duties import stub_param_roots
from lab.sim.network import LinkModel
from lab.sim.schedule import Fault, FaultKind, Lie, Schedule
from lab.sim.world import World

from psyche_p2p.coordinator import decode_command
from psyche_p2p.ids import ParamRoot, PeerId, RoundIndex
from psyche_p2p.wire.commands import CloseRound

ROUNDS = 8
VICTIM = 2
LAST_ROUND_MS = 4500


@pytest.mark.parametrize("at_ms", [500, 1500, 3000, LAST_ROUND_MS])
@pytest.mark.parametrize(
    ("tiers", "liars"),
    [((0, 0, 0, 0), ()), ((0, 0, 1, 1, 1, None), ()), ((0, 0, 0, 0, 0, 0, 0), (5,))],
)
def test_whoever_has_other_parameters_names_itself_and_replaces_them(
    tiers: tuple[int | None, ...], liars: tuple[int, ...], at_ms: int
) -> None:
    schedule = Schedule(
        seed=4,
        peers=len(tiers),
        rounds=ROUNDS,
        links=LinkModel(latency_ms=20, jitter_ms=10),
        liars=tuple((index, (Lie.FALSE_PARAMETERS,)) for index in liars),
        faults=(Fault(FaultKind.CORRUPT, at_ms, 0, (VICTIM,)),),
        tiers=tiers,
    )
    world = World(schedule)
    result = world.run(120_000)
    assert result.violations == ()
    assert result.is_finished
    victim = world.peer_id(VICTIM)
    assert world.monitor.diverged == [victim]  # once: those it took are the run's
    reached = list_roots_said(world, victim)
    # it went on all the while
    assert len(reached) == count_undisturbed(replace(schedule, faults=())) >= ROUNDS - 1
    param_round, roots = reached[-1]
    assert roots == stub_param_roots(param_round, len(roots))


@lru_cache
def count_undisturbed(schedule: Schedule) -> int:
    """How often the victim says which parameters it has, if nothing happens to it."""
    world = World(schedule)
    world.run(120_000)
    return len(list_roots_said(world, world.peer_id(VICTIM)))


def list_roots_said(world: World, peer: PeerId) -> list[tuple[RoundIndex, tuple[ParamRoot, ...]]]:
    """Which parameters a peer said that it had reached, in every round that was closed."""
    disk, said = world.peers[0].disk, []
    for before, decided in zip(disk.states, disk.decided, strict=False):
        for command in map(decode_command, decided.block.commands):
            if isinstance(command, CloseRound):
                committee = before.open_rounds[0].committee
                mine = (one for one in command.witnessings if committee[one.witness] == peer)
                said += [(one.param_round, one.param_roots) for one in mine]
    return said
