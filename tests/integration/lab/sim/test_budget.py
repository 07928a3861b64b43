"""The token budget on a simulated network: more machines save time, and faults cost no tokens."""

from dataclasses import replace
from itertools import islice

from lab.sim.network import LinkModel
from lab.sim.schedule import Fault, FaultKind, Schedule
from lab.sim.world import World

from psyche_p2p.wire.records import ClosedRound

SPEED, BATCH, ROUNDS = 3000, 24, 40
PAIR = Schedule(
    seed=1,
    peers=2,
    rounds=ROUNDS,
    links=LinkModel(latency_ms=20, jitter_ms=5),
    speeds=(SPEED,) * 2,
    samples=BATCH,
    audit_fraction=0.25,
)


def play(schedule: Schedule) -> tuple[int, list[ClosedRound]]:
    """Run to the end; return the virtual time it took and the closed rounds."""
    world = World(schedule)
    result = world.run(600_000)
    assert (result.violations, result.is_finished) == ((), True)
    states = world.peers[0].disk.states
    assert states[-1].trained_tokens == world.config.run.total_tokens
    closed = {each.round: each for state in states for each in state.closed_rounds}
    return states[-1].time_ms - states[0].time_ms, list(closed.values())


def test_machine_that_joins_ends_the_run_sooner() -> None:
    alone_ms, _ = play(PAIR)
    helped_ms, closed = play(replace(PAIR, peers=3, newcomers=1, speeds=(SPEED,) * 3))
    assert helped_ms < 0.85 * alone_ms
    assert len(closed) >= ROUNDS, "it shortens the rounds, and does not add samples to them"


def test_restarts_cost_no_tokens() -> None:
    crashes = tuple(Fault(FaultKind.CRASH, 2000 * peer, 4000, (peer,)) for peer in (1, 3))
    _, closed = play(replace(PAIR, peers=4, speeds=(SPEED,) * 4, faults=crashes))
    assert len(closed) > ROUNDS
    updates = (update for each in closed for update in each.accepted)
    samples = sorted(i for update in updates for i in islice(update.batch.indices, update.samples))
    assert [sample for sample in samples if sample < ROUNDS * BATCH] == list(range(ROUNDS * BATCH))
