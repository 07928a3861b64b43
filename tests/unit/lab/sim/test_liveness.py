"""Liveness: the cost of a dead member, and the time to decide after a partition heals."""

import statistics
from itertools import pairwise

import pytest
from lab.sim import world as simulation
from lab.sim.network import LinkModel
from lab.sim.schedule import Fault, FaultKind, Schedule
from lab.sim.trace import Mark, Trace
from lab.sim.world import World

from psyche_p2p.config.schema import NetworkConfig
from psyche_p2p.consensus import Timeouts
from psyche_p2p.coordinator import max_faulty
from psyche_p2p.member.effects import SetTimer
from psyche_p2p.member.inputs import TimerFired
from psyche_p2p.wire import Phase

LATENCY_MS = 50
LINKS = LinkModel(latency_ms=LATENCY_MS, jitter_ms=10)
NEVER_MS = 10_000_000


def bound_ms(peers: int, view: int, delay_ms: int) -> int:
    """docs/reference/peer-policy.md, "Consensus timeouts": from healing to the decision."""
    timeouts = Timeouts()
    faulty = max_faulty(peers) + 1
    views = range(max(0, view - 1), view + faulty + 1)
    lasting = sum(
        timeouts.propose_ms
        + 2 * timeouts.vote_ms
        + 3 * later_view * timeouts.growth_ms
        + 3 * delay_ms
        for later_view in views
    )
    period_ms = round(1000 * NetworkConfig().anti_entropy_s)
    return (peers - 1) * period_ms + 7 * delay_ms + lasting


@pytest.mark.ci_cases("1", "2", "4")
@pytest.mark.slow
@pytest.mark.parametrize("peers", [1, 2, 3, 4, 7, 13])
def test_a_decision_takes_less_than_four_delays(peers: int) -> None:
    result = World(Schedule(seed=1, peers=peers, rounds=10, links=LINKS)).run(600_000)
    assert result.is_finished
    assert result.view_changes == 0
    assert statistics.median(result.decide_latencies_ms) < 4 * LATENCY_MS


@pytest.mark.ci_cases("0")
@pytest.mark.slow
@pytest.mark.parametrize("dead", range(4))
def test_a_dead_member_costs_at_most_one_view_and_no_deadline(dead: int) -> None:
    """It dies in training; the others go on and drop it, waiting for no round's deadline."""
    fault = Fault(FaultKind.CRASH, at_ms=1500, duration_ms=NEVER_MS, peers=(dead,))
    trace = Trace(is_enabled=True)
    world = World(Schedule(seed=3, peers=4, rounds=20, links=LINKS, faults=(fault,)), trace)
    world.run(60_000)
    alive = [peer for peer in world.peers if peer.index != dead]
    assert [peer.state.phase for peer in alive] == [Phase.FINISHED] * 3
    decided = [moment for moment in trace.moments if moment.mark is Mark.DECISION]
    late = {moment.text for moment in decided if not moment.text.endswith("view 0")}
    assert len(late) <= 1
    dropped = alive[0].state.find_member(world.peer_id(dead))
    assert dropped is None or dropped.status.name != "ACTIVE"
    times = sorted({moment.time_ms for moment in decided if moment.peer == alive[0].index})
    pauses = [later - earlier for earlier, later in pairwise(times)]
    max_round_train_ms = 8000
    assert max(pauses) < max_round_train_ms


@pytest.mark.ci_cases("2-0", "3-0", "4-1")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("peers", "seed"), [(2, 0), (3, 0), (4, 0), (4, 1), (4, 2), (7, 0), (10, 0), (16, 0)]
)
def test_a_healed_network_decides_within_the_bound(peers: int, seed: int) -> None:
    """Two halves cannot talk for ten seconds; a block is due on both sides all the while."""
    healed_ms = 12_000
    halves = tuple(range(peers // 2 + peers % 2))
    split = Fault(FaultKind.PARTITION, 2000, healed_ms - 2000, halves)
    world = World(Schedule(seed=seed, peers=peers, rounds=60, links=LINKS, faults=(split,)))
    before: dict[str, int] = {}

    def note() -> None:
        before["height"] = max(peer.state.height for peer in world.peers)
        before["view"] = max(peer.member.view for peer in world.peers)

    world.loop.call_at(healed_ms, note)
    bound = bound_ms(peers, 0, LINKS.latency_ms + LINKS.jitter_ms)
    world.run(healed_ms + bound)
    bound_seen = bound_ms(peers, before["view"], LINKS.latency_ms + LINKS.jitter_ms)
    assert bound_seen >= bound
    assert all(peer.state.height > before["height"] for peer in world.peers)


@pytest.mark.slow
@pytest.mark.parametrize("skews_ms", [(0, 0, -3000, -3000), (1500, 0, 0, -1500)])
def test_clock_skew_drops_no_member_and_does_not_stall(
    skews_ms: tuple[int, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    """In rounds that last longer than witnesses wait; the monitor sees who is dropped."""
    monkeypatch.setattr(simulation, "TRAIN_MS", 2000)
    world = World(Schedule(seed=0, peers=4, rounds=40, links=LINKS, clock_skews_ms=skews_ms))
    result = world.run(200_000)
    assert result.violations == ()
    assert result.is_finished
    views = [decided.certificate.view for decided in world.peers[0].disk.decided]
    assert sum(views) < len(views) / 2, "the proposer whose clock is ahead has a quarter of turns"


@pytest.mark.parametrize("peers", [1, 4])
def test_a_finished_run_is_silent_but_for_pulls(peers: int) -> None:
    world = World(Schedule(seed=2, peers=peers, rounds=2, links=LINKS))
    world.run(600_000)
    later_ms = range(world.loop.now_ms, world.loop.now_ms + 60_000, 500)
    for peer in world.peers:
        effects = [effect for ms in later_ms for effect in peer.member.handle(TimerFired(), ms)]
        assert {type(effect) for effect in effects} <= {SetTimer}
