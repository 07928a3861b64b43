"""A peer with corrupted weights detects the divergence, resyncs and continues."""

from dataclasses import replace
from functools import lru_cache

import pytest
from lab.attacks.catalogue import Attack
from lab.sim.duties import stub_param_roots
from lab.sim.network import LinkModel
from lab.sim.schedule import Fault, FaultKind, Schedule
from lab.sim.world import World

from psyche_p2p.common.ids import ParamRoot, PeerId, RoundIndex
from psyche_p2p.coordinator import decode_command
from psyche_p2p.wire.commands import CloseRound

ROUNDS = 8
VICTIM = 2
LAST_ROUND_MS = 4500


@pytest.mark.ci_cases("tiers0-byzantine0-500", "tiers1-byzantine1-1500", "tiers2-byzantine2-3000")
@pytest.mark.parametrize("at_ms", [500, 1500, 3000, LAST_ROUND_MS])
@pytest.mark.parametrize(
    ("tiers", "byzantine"),
    [((0, 0, 0, 0), ()), ((0, 0, 1, 1, 1, None), ()), ((0, 0, 0, 0, 0, 0, 0), (5,))],
)
def test_peer_with_corrupted_weights_detects_it_and_resyncs(
    tiers: tuple[int | None, ...], byzantine: tuple[int, ...], at_ms: int
) -> None:
    schedule = Schedule(
        seed=4,
        peers=len(tiers),
        rounds=ROUNDS,
        links=LinkModel(latency_ms=20, jitter_ms=10),
        byzantine=tuple((index, (Attack.FALSE_PARAMETERS,)) for index in byzantine),
        faults=(Fault(FaultKind.CORRUPT, at_ms, 0, (VICTIM,)),),
        tiers=tiers,
    )
    world = World(schedule)
    result = world.run(120_000)
    assert result.violations == ()
    assert result.is_finished
    victim = world.peer_id(VICTIM)
    assert world.monitor.diverged == [victim]  # once: those it took are the run's
    reached = list_attested_roots(world, victim)
    # it went on all the while
    assert len(reached) == count_undisturbed(replace(schedule, faults=())) >= ROUNDS - 1
    param_round, roots = reached[-1]
    assert roots == stub_param_roots(param_round, len(roots))


@lru_cache
def count_undisturbed(schedule: Schedule) -> int:
    """Count the victim's attested roots in a run without faults."""
    world = World(schedule)
    world.run(120_000)
    return len(list_attested_roots(world, world.peer_id(VICTIM)))


def list_attested_roots(
    world: World, peer: PeerId
) -> list[tuple[RoundIndex, tuple[ParamRoot, ...]]]:
    """List the parameter roots that a peer attested in the closed rounds."""
    disk, attested = world.peers[0].disk, []
    for before, decided in zip(disk.states, disk.decided, strict=False):
        for command in map(decode_command, decided.block.commands):
            if isinstance(command, CloseRound):
                committee = before.open_rounds[0].committee
                mine = (
                    witnessing
                    for witnessing in command.witnessings
                    if committee[witnessing.witness] == peer
                )
                attested += [
                    (witnessing.param_round, witnessing.param_roots) for witnessing in mine
                ]
    return attested
